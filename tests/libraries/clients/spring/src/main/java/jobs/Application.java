package jobs;

import java.util.UUID;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.cache.autoconfigure.RedisCacheManagerBuilderCustomizer;
import org.springframework.cache.annotation.CacheEvict;
import org.springframework.cache.annotation.Cacheable;
import org.springframework.cache.annotation.EnableCaching;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Profile;
import org.springframework.data.redis.cache.BatchStrategies;
import org.springframework.data.redis.cache.RedisCacheWriter;
import org.springframework.data.redis.connection.RedisConnectionFactory;

/** An application with sessions and a cache. The test writes its `application-MODE.properties`. */
@SpringBootApplication
@EnableCaching
public class Application {
    public static void main(String[] args) throws Exception {
        var report = System.out;
        System.setOut(System.err); // the harness would count Spring's log as errors
        String profiles = args[0] + "," + args[1];
        SpringApplication.run(Application.class, "--spring.profiles.active=" + profiles, "--jobs.mode=" + args[0])
            .getBean(Jobs.class).repeat(report);
    }

    @Profile("manual")
    // manual: Spring Boot

    @Cacheable("values")
    public String cached(int key) {
        return UUID.randomUUID().toString();
    }

    @CacheEvict(cacheNames = "values", allEntries = true)
    public void clear() {}
}
