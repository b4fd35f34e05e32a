import java.io.File;
import java.time.Duration;
import java.util.*;
import redis.clients.jedis.*;
import redis.clients.jedis.builders.AbstractClientBuilder;
import redis.clients.jedis.csc.CacheConfig;

/** Jedis: a pipeline, a transaction, a script, a scan, Pub/Sub and client-side caching. */
class JedisJob extends Job {
    private final UnifiedJedis redis;
    private final CachedValue cached;
    private volatile String lastMessage;

    public static void main(String[] args) throws Exception {
        new JedisJob(args).repeat();
    }

    JedisJob(String[] args) {
        super(args);
        var builder = usesManual ? fromManual() : withDefaults();
        redis = builder.build();
        builder = usesManual ? fromManual() : withDefaults();
        builder.cacheConfig(CacheConfig.builder().build());
        UnifiedJedis caching = builder.build();
        cached = new CachedValue(() -> caching.get(prefix + "cached"), value -> redis.set(prefix + "cached", value));
        new Thread(this::listen).start();
    }

    private AbstractClientBuilder<?, ? extends UnifiedJedis> withDefaults() {
        return switch (mode) {
            case "standalone" -> RedisClient.builder().hostAndPort(local("10.0.0.1"), 6379);
            case "sentinel" -> RedisSentinelClient.builder().masterName("mymaster").sentinels(addresses(26379));
            // A scan also visits replicas, and does not reload the slot map when one is down.
            default -> RedisClusterClient.builder().nodes(addresses(7379)).topologyRefreshPeriod(Duration.ofSeconds(5));
        };
    }

    private Set<HostAndPort> addresses(int port) {
        return Set.copyOf(eachHost(host -> new HostAndPort(host, port)));
    }

    private AbstractClientBuilder<?, ? extends UnifiedJedis> fromManual() {
        if (mode.equals("standalone")) {
            // manual: Jedis, standalone
            return builder;
        } else if (mode.equals("sentinel")) {
            // manual: Jedis, sentinel
            return builder;
        } else {
            // manual: Jedis, cluster
            return builder;
        }
    }

    /** Jedis leaves it to the application to subscribe again. */
    private void listen() {
        while (true) {
            try {
                Thread.sleep(200);
                redis.subscribe(new JedisPubSub() {
                    @Override
                    public void onMessage(String channel, String message) {
                        lastMessage = message;
                    }
                }, prefix);
            } catch (Exception error) {
                report(error);
            }
        }
    }

    @Override
    void run(String id) throws Exception {
        String key = prefix + id;
        expect("script", id, redis.eval(SCRIPT, List.of(key), List.of(id)));
        stored(key, id);
        try (var pipeline = redis.pipelined()) {
            var written = pipeline.set(key + ":pipeline", id);
            var read = pipeline.get(key);
            pipeline.sync();
            expect("pipeline", List.of("OK", id), Arrays.asList(written.get(), read.get()));
            stored(key + ":pipeline", id);
        }
        if (!mode.equals("cluster")) { // the cluster client has no transactions
            try (var transaction = redis.multi()) {
                transaction.set(key + ":transaction", id);
                transaction.get(key);
                expect("transaction", List.of("OK", id), transaction.exec());
                stored(key + ":transaction", id);
            }
        }
        await("the key in a scan", () -> redis.scanIteration(1000, key).collect(new HashSet<>()).contains(key));
        await("a message", () -> {
            redis.publish(prefix, id);
            return id.equals(lastMessage);
        });
        cached.update(id);
    }
}
