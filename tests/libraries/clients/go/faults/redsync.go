package main

import (
	"errors"
	"fmt"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
)

// redsyncSteps makes two contenders, each with its own client, take the same lock at once.
func redsyncSteps() []step {
	first, second := contender(), contender()
	return []step{intruder(), func(key, value string) error {
		result := make(chan error)
		go func() { result <- first(key+"first", value) }()
		err := second(key+"second", value)
		return errors.Join(err, <-result)
	}}
}

// intruder tries a lock that is held throughout the run. The contenders' locks are too brief to span a fault.
func intruder() step {
	client := connectGoRedis()
	// manual: redsync
	name := prefix + "lasting-lock"
	if err := locks.NewMutex(name, redsync.WithExpiry(time.Hour)).Lock(); err != nil {
		panic(err)
	}
	return func(_, _ string) error {
		if locks.NewMutex(name).TryLock() == nil {
			fmt.Println("wrong a second holder has the lasting lock")
		}
		return nil
	}
}

func contender() step {
	client := connectGoRedis()
	// manual: redsync
	mutex := locks.NewMutex(prefix + "lock")
	return func(key, value string) error {
		if err := mutex.Lock(); err != nil {
			return err
		}
		// A fault can delay any reply until the lock expires, so the holder sends no commands.
		if time.Until(mutex.Until()) > 2*time.Second {
			fmt.Println("locked")
			time.Sleep(pause)
			fmt.Println("unlocking")
		}
		if _, err := mutex.Unlock(); err != nil {
			return err
		}
		return write(client)(key, value)
	}
}
