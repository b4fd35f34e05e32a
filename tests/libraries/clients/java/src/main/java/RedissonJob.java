import java.io.File;
import java.security.KeyStore;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import javax.net.ssl.*;
import org.redisson.Redisson;
import org.redisson.api.*;
import org.redisson.api.options.LocalCachedMapOptions;
import org.redisson.api.options.LocalCachedMapOptions.ReconnectionStrategy;
import org.redisson.client.codec.StringCodec;
import org.redisson.config.*;

/** Redisson: a batch, a contended lock, a queue and a local cache. */
class RedissonJob extends Job {
    private static final int CONTENDERS = 3;
    /** Elements stay queued for this many runs, so that every fault finds some. */
    private static final int BACKLOG = 2;
    /**
     * Ends a stale value whose invalidation was lost with its leader. The harness waits too briefly for two expiries,
     * so a lost subscription still fails the test.
     */
    private static final Duration CACHE_TTL = Duration.ofSeconds(70);

    private final RedissonClient redisson;
    private final CachedValue cached;
    private final Queue<String> acknowledged = new ArrayDeque<>();
    private final ExecutorService contenders = Executors.newFixedThreadPool(CONTENDERS);

    public static void main(String[] args) throws Exception {
        new RedissonJob(args).repeat();
    }

    RedissonJob(String[] args) throws Exception {
        super(args);
        redisson = usesManual ? fromManual() : withDefaults();
        // Without CLEAR, a cache misses the invalidations during a reconnection, as it does with Redis.
        // It would also keep the old value that a lagging replica returns after the invalidation.
        var options = LocalCachedMapOptions.<String, String>name(prefix + "cached")
            .reconnectionStrategy(ReconnectionStrategy.CLEAR).readMode(ReadMode.MASTER).timeToLive(CACHE_TTL);
        var reader = redisson.getLocalCachedMap(options);
        var writer = redisson.getLocalCachedMap(options);
        cached = new CachedValue(() -> reader.get("field"), value -> writer.fastPut("field", value));
        // The contenders' locks are too brief to span a fault.
        redisson.getLock(prefix + "lasting-lock").lock(1, TimeUnit.HOURS);
    }

    private RedissonClient withDefaults() {
        Config config = new Config();
        switch (mode) {
            case "standalone" -> config.useSingleServer().setAddress(local("redis://10.0.0.1:6379"));
            case "sentinel" -> config.useSentinelServers().setMasterName("mymaster").setSentinelAddresses(urls(26379));
            default -> config.useClusterServers().setNodeAddresses(urls(7379));
        }
        // Redisson loses its sharded subscriptions when slots move between two masters, also on Redis Cluster.
        if (mode.equals("cluster")) {
            config.useClusterServers().setShardedSubscriptionMode(ShardedSubscriptionMode.OFF);
        }
        return Redisson.create(config);
    }

    private List<String> urls(int port) {
        return eachHost(host -> "redis://" + host + ":" + port);
    }

    private RedissonClient fromManual() throws Exception {
        // manual: Certificates for Java
        if (mode.equals("standalone")) {
            // manual: Redisson, standalone
            return client;
        } else if (mode.equals("sentinel")) {
            // manual: Redisson, sentinel
            return client;
        } else {
            // manual: Redisson, cluster
            return client;
        }
    }

    @Override
    void run(String id) throws Exception {
        var keys = List.of(prefix + id + ":a", prefix + id + ":b");
        RBatch batch = redisson.createBatch();
        keys.forEach(key -> batch.getBucket(key, StringCodec.INSTANCE).setAsync(id));
        batch.execute();
        keys.forEach(key -> stored(key, id));
        for (var result : contenders.invokeAll(Collections.<Callable<Void>>nCopies(CONTENDERS, this::holdLock))) {
            result.get();
        }
        useQueue(id);
        cached.update(id);
    }

    private Void holdLock() throws Exception {
        if (redisson.getLock(prefix + "lasting-lock").tryLock()) {
            System.out.println("wrong a second holder has the lasting lock");
        }
        RLock lock = redisson.getLock(prefix + "lock");
        if (!lock.tryLock(5, TimeUnit.SECONDS)) {
            throw new TimeoutException("waiting for the lock");
        }
        System.out.println("locked");
        Thread.sleep(20);
        System.out.println("unlocking");
        do {
            lock.unlock();
        } while (lock.isHeldByCurrentThread()); // the lock is reentrant, and a failed call may have left a hold
        return null;
    }

    /** If an acknowledged element is lost, all later runs fail. */
    private void useQueue(String id) throws Exception {
        RBlockingDeque<String> queue = redisson.getBlockingDeque("{" + prefix + "}queue");
        RList<String> taken = redisson.getList("{" + prefix + "}taken");
        queue.addFirst(id);
        acknowledged.add(id);
        while (acknowledged.size() > BACKLOG) {
            String oldest = acknowledged.element();
            await("the queued element " + oldest, () -> taken.contains(oldest)
                || oldest.equals(queue.pollLastAndOfferFirstTo(taken.getName(), 1, TimeUnit.SECONDS)));
            taken.remove(acknowledged.remove());
        }
    }
}
