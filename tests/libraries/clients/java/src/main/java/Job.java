import java.util.List;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.TimeoutException;
import java.util.function.Function;
import java.util.stream.Stream;

/** The arguments, main loop and output that the Python package {@code tests.libraries.clients} specifies. */
abstract class Job {
    static final String SCRIPT = "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('GET', KEYS[1])";

    final String password = System.getenv("APP_PASSWORD");
    final String sentinelPassword = System.getenv("SENTINEL_PASSWORD");
    final String mode;
    final boolean usesManual;
    final String prefix;
    private final String network;

    Job(String[] args) {
        mode = args[0];
        usesManual = args[1].equals("manual");
        network = args[2];
        prefix = getClass().getName() + ":" + mode + ":";
    }

    /** Runs the job once. Each run has a new {@code id}. */
    abstract void run(String id) throws Exception;

    void repeat() throws InterruptedException {
        for (int id = 0; ; id++) {
            try {
                run(Integer.toString(id));
                System.out.println("done");
            } catch (Exception error) {
                report(error);
            }
            Thread.sleep(400);
        }
    }

    String local(String address) {
        return address.replace("10.0.0.", network);
    }

    <T> List<T> eachHost(Function<String, T> toAddress) {
        return Stream.of(1, 2, 3).map(number -> toAddress.apply(network + number)).toList();
    }

    static void report(Exception error) {
        System.out.println(error.toString().replace('\n', ' '));
        error.printStackTrace();
    }

    static void stored(String key, String value) {
        System.out.println("stored " + key + " " + value);
    }

    static void expect(String what, Object expected, Object actual) {
        if (!Objects.equals(expected, actual)) {
            System.out.println("wrong " + what + ": " + actual + " instead of " + expected);
        }
    }

    /** Fails only this run if the condition stays false, because a fault may be the cause. */
    static void await(String what, Callable<Boolean> condition) throws Exception {
        long start = System.nanoTime();
        while (!condition.call()) {
            if (System.nanoTime() - start > 3e9) {
                throw new TimeoutException("waiting for " + what);
            }
            Thread.sleep(20);
        }
    }
}
