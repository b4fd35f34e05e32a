// Typical workloads of Go clients: `jobs NAME PORT`. Each connects in its library's usual way and returns a step
// that is run repeatedly.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/gomodule/redigo/redis"
	goredis "github.com/redis/go-redis/v9"
)

const script = "return redis.call('INCR', KEYS[1])"

type step func(number int) error

func same(found, wanted int64, err error) error {
	if err == nil && found != wanted {
		return fmt.Errorf("%d is not %d", found, wanted)
	}
	return err
}

var jobs = map[string]func(address string) step{
	"asynq":     asynqJobs,
	"directory": directoryJobs,
	"go-redis": func(address string) step {
		ctx := context.Background()
		client := goredis.NewClient(&goredis.Options{Addr: address})
		return func(number int) error {
			if err := client.Set(ctx, "g:a", number, time.Minute).Err(); err != nil {
				return err
			}
			found, err := client.Eval(ctx, script, []string{"g:a"}).Result()
			if err != nil {
				return err
			}
			return same(found.(int64), int64(number+1), nil)
		}
	},
	"redigo": func(address string) step {
		pool := &redis.Pool{Dial: func() (redis.Conn, error) { return redis.Dial("tcp", address) }}
		return func(number int) error {
			connection := pool.Get()
			defer connection.Close()
			if _, err := connection.Do("SET", "h:a", number); err != nil {
				return err
			}
			found, err := redis.Int64(redis.NewScript(1, script).Do(connection, "h:a"))
			return same(found, int64(number+1), err)
		}
	},
}

func main() {
	do := jobs[os.Args[1]]("127.0.0.1:" + os.Args[2])
	for number := 1; ; number++ {
		err := do(number)
		if err == nil {
			err = errors.New("done")
		}
		fmt.Println(err)
		time.Sleep(100 * time.Millisecond)
	}
}
