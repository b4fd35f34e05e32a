// The Go clients that go through the harness's faults: `faults NAME MODE SETTINGS NETWORK`.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"
)

const (
	pause = 100 * time.Millisecond
	// How long a message or an invalidation may take on a busy machine.
	deliveryTimeout = 10 * time.Second
	storeScript     = "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('GET', KEYS[1])"
)

var (
	name, mode, settings, network = os.Args[1], os.Args[2], os.Args[3], os.Args[4]
	password, sentinelPassword    = os.Getenv("APP_PASSWORD"), os.Getenv("SENTINEL_PASSWORD")
	prefix                        = name + ":" + mode + ":"
	ctx                           = context.Background()
	errNotDelivered               = errors.New("a message or an invalidation was not delivered")
)

// A step is one part of a job. All keys that begin with `key` are new, and are in one slot.
type step func(key, value string) error

func local(address string) string {
	return strings.ReplaceAll(address, "10.0.0.", network)
}

func addresses() []string {
	if mode == "standalone" {
		return []string{network + "1:6379"}
	}
	port := map[string]string{"sentinel": "26379", "cluster": "7379"}[mode]
	return []string{network + "1:" + port, network + "2:" + port, network + "3:" + port}
}

func loadTLS() (*tls.Config, error) {
	// manual: Certificates for Go
	return config, nil
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func expect(what string, found, expected any) {
	if fmt.Sprint(found) != fmt.Sprint(expected) {
		fmt.Printf("wrong %s: %v, not %v\n", what, found, expected)
	}
}

func stored(value string, keys ...string) {
	for _, key := range keys {
		fmt.Println("stored", key, value)
	}
}

func poll(isDelivered func() (bool, error)) error {
	for start := time.Now(); time.Since(start) < deliveryTimeout; time.Sleep(pause) {
		if delivered, err := isDelivered(); delivered || err != nil {
			return err
		}
	}
	return errNotDelivered
}

// awaitMessage publishes until the message arrives, because a subscriber misses messages while it reconnects.
func awaitMessage(messages <-chan string, value string, publish func() error) error {
	return poll(func() (bool, error) {
		if err := publish(); err != nil {
			return false, err
		}
		for {
			select {
			case message := <-messages:
				if message == value {
					return true, nil
				}
			case <-time.After(pause):
				return false, nil
			}
		}
	})
}

// invalidation increments counters of several slots, and waits until the client-side cache shows the new counts.
func invalidation(increment, readCached func(key string) (int64, error)) step {
	return func(_, _ string) error {
		for _, key := range []string{prefix + "{a}", prefix + "{b}", prefix + "{c}"} {
			count, err := increment(key)
			if err != nil {
				return err
			}
			err = poll(func() (bool, error) {
				cached, err := readCached(key)
				return cached >= count, err
			})
			expect("stale cache of "+key, err == errNotDelivered, false)
			if err != nil {
				return err
			}
		}
		return nil
	}
}

func runJob(steps []step, value string) string {
	for index, step := range steps {
		if err := step(fmt.Sprintf("%s{%s.%d}", prefix, value, index), value); err != nil {
			return fmt.Sprintf("step %d: %q", index, err)
		}
	}
	return "done"
}

func main() {
	steps := map[string]func() []step{
		"go-redis": goRedisSteps, "go-redis-cache": goRedisCacheSteps, "redsync": redsyncSteps, "rueidis": rueidisSteps,
	}[name]()
	for number := 1; ; number++ {
		fmt.Println(runJob(steps, strconv.Itoa(number)))
		time.Sleep(pause)
	}
}
