package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"

	goredis "github.com/redis/go-redis/v9"
)

// The script computes its second key, as JuiceFS's name lookup does.
const lookUp = `local inode = redis.call('HGET', KEYS[1], ARGV[1])
return inode and redis.call('GET', 'inode:' .. inode)`

// directory keeps a file system's metadata in keys without hash tags, with optimistic transactions like JuiceFS's.
type directory struct {
	ctx    context.Context
	client *goredis.Client
}

// create adds a file unless it exists. The directory's size is read and written back, so a missed conflict shows.
func (d directory) create(name string) error {
	inode, err := d.client.Incr(d.ctx, "next-inode").Result()
	if err != nil {
		return err
	}
	for err = goredis.TxFailedErr; errors.Is(err, goredis.TxFailedErr); {
		err = d.client.Watch(d.ctx, func(tx *goredis.Tx) error {
			size, err := tx.Get(d.ctx, "directory-size").Int()
			if err != nil && !errors.Is(err, goredis.Nil) {
				return err
			}
			if exists, err := tx.HExists(d.ctx, "entries", name).Result(); exists || err != nil {
				return err
			}
			_, err = tx.TxPipelined(d.ctx, func(pipe goredis.Pipeliner) error {
				pipe.HSet(d.ctx, "entries", name, inode)
				pipe.Set(d.ctx, fmt.Sprint("inode:", inode), name, 0)
				pipe.Set(d.ctx, "directory-size", size+1, 0)
				pipe.Incr(d.ctx, "inodes")
				return nil
			})
			return err
		}, "directory-size", "entries")
	}
	return err
}

// check verifies that the files exist, that the directory agrees with both of its counters, and that it has at least as
// many files as were acknowledged.
func (d directory) check(acknowledged int64, names ...string) error {
	for _, name := range names {
		found, err := d.client.Eval(d.ctx, lookUp, []string{"entries"}, name).Text()
		if err != nil && !errors.Is(err, goredis.Nil) {
			return err
		}
		if found != name {
			return fmt.Errorf("wrong inode %q of file %s", found, name)
		}
	}
	pipe := d.client.TxPipeline()
	entries, size, inodes := pipe.HLen(d.ctx, "entries"), pipe.Get(d.ctx, "directory-size"), pipe.Get(d.ctx, "inodes")
	if _, err := pipe.Exec(d.ctx); err != nil {
		return err
	}
	if entries.Val() < acknowledged {
		return fmt.Errorf("wrong count of %d files after %d were created", entries.Val(), acknowledged)
	}
	if count := strconv.FormatInt(entries.Val(), 10); size.Val() != count || inodes.Val() != count {
		return fmt.Errorf("wrong counters %s and %s for %s files", size.Val(), inodes.Val(), count)
	}
	return nil
}

// directoryJobs creates two files at once in each step, so that their transactions conflict.
func directoryJobs(address string) step {
	d := directory{context.Background(), goredis.NewClient(&goredis.Options{Addr: address})}
	var acknowledged int64
	return func(number int) error {
		first, second, other := fmt.Sprint("a", number), fmt.Sprint("b", number), make(chan error)
		go func() { other <- d.create(second) }()
		if err, otherErr := d.create(first), <-other; err != nil || otherErr != nil {
			return cmp.Or(err, otherErr)
		}
		acknowledged += 2
		return d.check(acknowledged, first, second)
	}
}
