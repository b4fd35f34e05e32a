package jobs;

import java.io.PrintStream;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.Semaphore;
import java.util.stream.Collectors;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.health.contributor.ReactiveHealthContributor;
import org.springframework.boot.health.contributor.ReactiveHealthIndicator;
import org.springframework.boot.health.contributor.Status;
import org.springframework.context.event.EventListener;
import org.springframework.core.NestedExceptionUtils;
import org.springframework.data.redis.core.RedisCallback;
import org.springframework.data.redis.core.ScanOptions;
import org.springframework.data.redis.core.StringRedisTemplate;
import org.springframework.data.redis.core.script.RedisScript;
import org.springframework.session.data.redis.RedisIndexedSessionRepository;
import org.springframework.session.events.SessionExpiredEvent;
import org.springframework.stereotype.Component;

/** Repeats a job with the beans that Spring Boot has configured. */
@Component
class Jobs {
    private static final RedisScript<String> GET = RedisScript.of("return redis.call('GET', KEYS[1])", String.class);
    private static final int FIRST_SESSIONS = 10; // enough to reach every shard in most runs

    @Autowired Application application;
    @Autowired StringRedisTemplate redis;
    @Autowired RedisIndexedSessionRepository sessions;
    @Autowired ReactiveHealthContributor redisHealthContributor;
    @Value("${jobs.mode}") String mode;
    @Value("${jobs.events-at-start}") boolean needsEventsAtStart;
    @Value("${jobs.events-after-faults}") boolean needsEventsAfterFaults;
    private final Semaphore expired = new Semaphore(0);

    @EventListener(SessionExpiredEvent.class)
    void onExpired() {
        expired.release();
    }

    void repeat(PrintStream report) throws Exception {
        if (needsEventsAtStart) {
            for (int number = 0; number < FIRST_SESSIONS; number++) {
                useSession("first" + number);
            }
            expired.acquire(FIRST_SESSIONS);
        }
        for (int number = 0; ; number++) {
            try {
                String key = "spring:" + mode + ":" + number;
                redis.opsForValue().set(key, "v" + number);
                report.println("stored " + key + " v" + number);
                useTemplate(key, "v" + number);
                useCache(number);
                useSession("user" + number);
                checkHealth();
                // The events of earlier jobs count, so that a job need not wait a second for its own.
                if (expired.drainPermits() > 0 || !needsEventsAfterFaults) {
                    report.println("done");
                }
            } catch (AssertionError error) {
                report.println("wrong " + error.getMessage() + " in " + error.getStackTrace()[1]);
            } catch (Exception error) {
                error.printStackTrace();
                report.println(NestedExceptionUtils.getMostSpecificCause(error));
            }
            Thread.sleep(100);
        }
    }

    private void useTemplate(String key, String value) {
        byte[] original = key.getBytes(), copy = (key + ":copy").getBytes();
        expect(value, redis.execute(GET, List.of(key)));
        expect(List.of(true, value), redis.executePipelined((RedisCallback<?>) connection -> {
            connection.stringCommands().set(copy, value.getBytes());
            return connection.stringCommands().get(original);
        }));
        expect(List.of(value, value), redis.opsForValue().multiGet(List.of(key, key + ":copy")));
        if (mode.equals("cluster")) {
            return; // Spring has no transactions in this mode, and a scan misses slots that move
        }
        try (var keys = redis.scan(ScanOptions.scanOptions().match(key + "*").count(1000).build())) {
            expect(Set.of(key, key + ":copy"), keys.stream().collect(Collectors.toSet()));
        }
        redis.execute((RedisCallback<?>) connection -> {
            connection.multi();
            connection.stringCommands().strLen(original);
            connection.keyCommands().del(copy);
            return connection.exec();
        });
        expect(false, redis.hasKey(key + ":copy"));
    }

    /** Polls, because Spring writes and clears the cache in the background. */
    private void useCache(int number) throws Exception {
        String key = "spring:" + mode + ":values::" + number, value = application.cached(number);
        await("the value is cached", () -> redis.hasKey(key));
        await("the cached value is used", () -> application.cached(number).equals(value));
        application.clear();
        await("the cache is cleared", () -> !redis.hasKey(key));
    }

    private void useSession(String user) {
        var session = sessions.createSession();
        sessions.save(session);
        session.setAttribute(RedisIndexedSessionRepository.PRINCIPAL_NAME_INDEX_NAME, user);
        session.changeSessionId(); // as at a login; renames keys across slots
        sessions.save(session);
        expect(Set.of(session.getId()), sessions.findByPrincipalName(user).keySet());
        session.setMaxInactiveInterval(Duration.ofSeconds(1));
        sessions.save(session);
    }

    private void checkHealth() {
        var health = ((ReactiveHealthIndicator) redisHealthContributor).health().block();
        if (!health.getStatus().equals(Status.UP)) {
            throw new IllegalStateException("health is " + health);
        }
    }

    private static void await(String what, Callable<Boolean> condition) throws Exception {
        for (int attempt = 0; !condition.call(); attempt++) {
            if (attempt == 100) {
                throw new IllegalStateException("timed out waiting until " + what);
            }
            Thread.sleep(20);
        }
    }

    private static void expect(Object expected, Object actual) {
        if (!expected.equals(actual)) {
            throw new AssertionError(actual + " instead of " + expected);
        }
    }
}
