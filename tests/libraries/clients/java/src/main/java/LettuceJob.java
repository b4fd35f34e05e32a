import io.lettuce.core.*;
import io.lettuce.core.api.sync.RedisCommands;
import io.lettuce.core.cluster.*;
import io.lettuce.core.cluster.api.async.RedisClusterAsyncCommands;
import io.lettuce.core.cluster.api.sync.RedisClusterCommands;
import io.lettuce.core.pubsub.*;
import io.lettuce.core.resource.*;
import java.io.File;
import java.security.KeyStore;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.TimeUnit;
import java.util.function.Supplier;
import javax.net.ssl.*;

/** Lettuce: a pipeline, a transaction, a script, a scan and Pub/Sub. */
class LettuceJob extends Job {
    private final AbstractRedisClient client;
    private final RedisClusterCommands<String, String> redis;
    private final RedisClusterAsyncCommands<String, String> pipeline;
    private volatile String lastMessage;

    public static void main(String[] args) throws Exception {
        new LettuceJob(args).repeat();
    }

    LettuceJob(String[] args) throws Exception {
        super(args);
        client = usesManual ? fromManual() : withDefaults();
        StatefulRedisPubSubConnection<String, String> subscriber;
        if (client instanceof RedisClusterClient cluster) {
            var connection = cluster.connect();
            if (!usesManual) {
                // Only shortens the test: a command for a failed node waits for its timeout, by default a minute.
                connection.setTimeout(Duration.ofSeconds(5));
            }
            redis = connection.sync();
            pipeline = connection.async();
            subscriber = cluster.connectPubSub();
        } else {
            var connection = ((RedisClient) client).connect();
            redis = connection.sync();
            pipeline = connection.async();
            subscriber = ((RedisClient) client).connectPubSub();
        }
        subscriber.addListener(new RedisPubSubAdapter<>() {
            @Override
            public void message(String channel, String message) {
                lastMessage = message;
            }
        });
        subscriber.sync().subscribe(prefix);
    }

    private AbstractRedisClient withDefaults() {
        return switch (mode) {
            case "standalone" -> RedisClient.create(local("redis://10.0.0.1"));
            case "sentinel" -> RedisClient.create(local("redis-sentinel://10.0.0.1,10.0.0.2,10.0.0.3#mymaster"));
            default -> RedisClusterClient.create(eachHost(host -> RedisURI.create(host, 7379)));
        };
    }

    private AbstractRedisClient fromManual() throws Exception {
        // manual: Certificates for Java
        if (mode.equals("standalone")) {
            // manual: Lettuce, standalone
            return client;
        } else if (mode.equals("sentinel")) {
            // manual: Lettuce, sentinel
            return client;
        } else {
            // manual: Lettuce, cluster
            return client;
        }
    }

    @Override
    void run(String id) throws Exception {
        String key = prefix + id;
        expect("script", id, redis.eval(SCRIPT, ScriptOutputType.VALUE, new String[] {key}, id));
        stored(key, id);
        var written = pipeline.set(key + ":pipeline", id);
        var read = pipeline.get(key);
        expect("pipelined write", "OK", written.get(5, TimeUnit.SECONDS));
        expect("pipelined read", id, read.get(5, TimeUnit.SECONDS));
        stored(key + ":pipeline", id);
        if (client instanceof RedisClient standalone) { // the cluster client has no transactions
            try (var connection = standalone.connect()) {
                transact(connection.sync(), key, id);
            }
        }
        await("the key in a scan", () -> ScanIterator.scan(redis, ScanArgs.Builder.matches(key).limit(1000)).hasNext());
        redis.publish(prefix, id);
        await("a message", () -> id.equals(lastMessage));
    }

    private static void transact(RedisCommands<String, String> transaction, String key, String id) {
        transaction.multi();
        transaction.set(key + ":transaction", id);
        transaction.get(key);
        expect("transaction", List.of("OK", id), transaction.exec().stream().toList());
        stored(key + ":transaction", id);
    }
}
