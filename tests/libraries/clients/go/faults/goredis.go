package main

import (
	"time"

	"github.com/redis/go-redis/v9"
)

func connectGoRedis() redis.UniversalClient {
	if settings == "default" {
		options := &redis.UniversalOptions{Addrs: addresses()}
		if mode == "sentinel" {
			options.MasterName = "mymaster"
		}
		return redis.NewUniversalClient(options)
	}
	switch config := must(loadTLS()); mode {
	case "standalone":
		// manual: go-redis, standalone
		return client
	case "sentinel":
		// manual: go-redis, sentinel
		return client
	default:
		// manual: go-redis, cluster
		return client
	}
}

func goRedisSteps() []step {
	client, store := connectGoRedis(), redis.NewScript(storeScript)
	pipeline := func(key, value string) error {
		otherSlot, pipe := prefix+value, client.Pipeline()
		pipe.Set(ctx, key, value, time.Hour)
		pipe.Set(ctx, otherSlot, value, 0)
		pipe.HSet(ctx, key+"hash", "field", value)
		hash, scan := pipe.HGetAll(ctx, key+"hash"), pipe.HScan(ctx, key+"hash", 0, "*", 10)
		if _, err := pipe.Exec(ctx); err != nil {
			return err
		}
		stored(value, key, otherSlot)
		fields, _ := scan.Val()
		expect("HSCAN", fields, []string{"field", value})
		expect("HGETALL", hash.Val(), map[string]string{"field": value})
		return nil
	}
	transaction := func(key, value string) error {
		second := key + "second"
		if mode != "cluster" {
			second = prefix + "second:" + value
		}
		return client.Watch(ctx, func(tx *redis.Tx) error {
			pipe := tx.TxPipeline()
			pipe.MSet(ctx, key, value, second, value)
			values := pipe.MGet(ctx, key, second)
			if _, err := pipe.Exec(ctx); err != nil {
				return err
			}
			stored(value, key, second)
			expect("MGET", values.Val(), []string{value, value})
			return nil
		}, key)
	}
	script := func(key, value string) error {
		found, err := store.Run(ctx, client, []string{key}, value).Text()
		if err == nil {
			stored(value, key)
			expect("script", found, value)
		}
		return err
	}
	messages, shardMessages := payloads(client.Subscribe(ctx, prefix)), payloads(client.SSubscribe(ctx, prefix))
	publish := func(_, value string) error {
		return awaitMessage(messages, value, func() error { return client.Publish(ctx, prefix, value).Err() })
	}
	shardPublish := func(_, value string) error {
		return awaitMessage(shardMessages, value, func() error { return client.SPublish(ctx, prefix, value).Err() })
	}
	if mode == "cluster" {
		// go-redis does not subscribe again when a shard channel's slot moves, on Redis Cluster either.
		return []step{pipeline, transaction, script, publish}
	}
	return []step{pipeline, transaction, script, publish, shardPublish}
}

func payloads(subscriber *redis.PubSub) <-chan string {
	messages := make(chan string)
	go func() {
		for message := range subscriber.Channel() {
			messages <- message.Payload
		}
	}()
	return messages
}

func write(client redis.UniversalClient) step {
	return func(key, value string) error {
		err := client.Set(ctx, key, value, 0).Err()
		if err == nil {
			stored(value, key)
		}
		return err
	}
}

func goRedisCacheSteps() []step {
	writer := connectGoRedis()
	reader := redis.NewUniversalClient(&redis.UniversalOptions{
		Addrs: addresses(), ClientSideCacheConfig: &redis.ClientSideCacheConfig{MaxEntries: 100},
	})
	increment := func(key string) (int64, error) { return writer.Incr(ctx, key).Result() }
	readCached := func(key string) (int64, error) { return reader.Get(ctx, key).Int64() }
	// go-redis silently works without its cache if the server refuses tracking.
	must(increment(prefix))
	must(readCached(prefix))
	must(readCached(prefix))
	expect("cache hits", reader.(interface{ CSCStats() redis.CSCStats }).CSCStats().Hits, 1)
	return []step{write(writer), invalidation(increment, readCached)}
}
