package main

import (
	"fmt"
	"time"

	"github.com/redis/rueidis"
)

func connectRueidis() (rueidis.Client, error) {
	if settings == "default" {
		options := rueidis.ClientOption{InitAddress: addresses()}
		if mode == "sentinel" {
			options.Sentinel.MasterSet = "mymaster"
		}
		return rueidis.NewClient(options)
	}
	switch config := must(loadTLS()); mode {
	case "standalone":
		// manual: rueidis, standalone
		return client, err
	case "sentinel":
		// manual: rueidis, sentinel
		return client, err
	default:
		// manual: rueidis, cluster
		return client, err
	}
}

func firstError(results []rueidis.RedisResult) error {
	for _, result := range results {
		if err := result.Error(); err != nil {
			return err
		}
	}
	return nil
}

func rueidisSteps() []step {
	client, store := must(connectRueidis()), rueidis.NewLuaScript(storeScript)
	expect("mode", client.Mode(), mode)
	set := func(key, value string) rueidis.Completed { return client.B().Set().Key(key).Value(value).Build() }
	pipeline := func(key, value string) error {
		otherSlot := prefix + value
		results := client.DoMulti(ctx, set(key, value), set(otherSlot, value),
			client.B().Sadd().Key(key+"set").Member(value).Build(), client.B().Sscan().Key(key+"set").Cursor(0).Build())
		if err := firstError(results); err != nil {
			return err
		}
		stored(value, key, otherSlot)
		expect("SSCAN", must(results[3].AsScanEntry()).Elements, []string{value})
		return nil
	}
	transaction := func(key, value string) error {
		second := key + "second"
		if client.Mode() != rueidis.ClientModeCluster {
			second = prefix + "second:" + value
		}
		connection, release := client.Dedicate()
		defer release()
		results := connection.DoMulti(ctx, client.B().Watch().Key(key).Build(),
			client.B().Multi().Build(), set(key, value), set(second, value), client.B().Exec().Build())
		if err := firstError(results); err != nil {
			return err
		}
		stored(value, key, second)
		expect("EXEC", must(results[4].AsStrSlice()), []string{"OK", "OK"})
		return nil
	}
	script := func(key, value string) error {
		found, err := store.Exec(ctx, client, []string{key}, []string{value}).ToString()
		if err == nil {
			stored(value, key)
			expect("script", found, value)
		}
		return err
	}
	messages := receive(client, client.B().Subscribe().Channel(prefix).Build().Pin())
	shardMessages := receive(client, client.B().Ssubscribe().Channel(prefix).Build().Pin())
	publish := func(_, value string) error {
		command := client.B().Publish().Channel(prefix).Message(value).Build().Pin()
		return awaitMessage(messages, value, func() error { return client.Do(ctx, command).Error() })
	}
	shardPublish := func(_, value string) error {
		command := client.B().Spublish().Channel(prefix).Message(value).Build().Pin()
		return awaitMessage(shardMessages, value, func() error { return client.Do(ctx, command).Error() })
	}
	increment := func(key string) (int64, error) { return client.Do(ctx, client.B().Incr().Key(key).Build()).AsInt64() }
	readCached := func(key string) (int64, error) {
		return client.DoCache(ctx, client.B().Get().Key(key).Cache(), time.Hour).AsInt64()
	}
	return []step{pipeline, transaction, script, publish, shardPublish, invalidation(increment, readCached)}
}

// receive subscribes again whenever Receive returns, as it does when a shard channel's slot has moved.
func receive(client rueidis.Client, subscribe rueidis.Completed) <-chan string {
	messages := make(chan string, 1000) // a blocked handler would also block the replies on its connection
	handle := func(message rueidis.PubSubMessage) { messages <- message.Message }
	go func() {
		for ; ; time.Sleep(pause) {
			if err := client.Receive(ctx, subscribe, handle); err != nil {
				fmt.Println("subscriber:", err)
			}
		}
	}()
	return messages
}
