import java.util.function.Consumer;
import java.util.function.Supplier;

/** A value that is read through a client's cache. */
class CachedValue {
    private final Supplier<String> read;
    private final Consumer<String> write;
    private String unseen;

    CachedValue(Supplier<String> read, Consumer<String> write) {
        this.read = read;
        this.write = write;
    }

    /** Writes nothing while the cache is stale, because a further invalidation would hide a lost one. */
    void update(String value) throws Exception {
        if (unseen == null) {
            write.accept(value);
            unseen = value;
        }
        Job.await("the cache's invalidation", () -> unseen.equals(read.get()));
        unseen = null;
    }
}
