package jobs;

import java.util.UUID;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;

/** An application with sessions and a cache. The test writes its `application-MODE.properties`. */
@SpringBootApplication
@EnableCaching
public class Application {
    public static void main(String[] args) throws Exception {
        var report = System.out;
        System.setOut(System.err); // the harness would count Spring's log as errors
        SpringApplication.run(Application.class, "--spring.profiles.active=" + args[0], "--jobs.mode=" + args[0])
            .getBean(Jobs.class).repeat(report);
    }

    @Cacheable("values")
    public String cached(int key) {
        return UUID.randomUUID().toString();
    }

    @CacheEvict(cacheNames = "values", allEntries = true)
    public void clear() {}
}
