package main

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/hibiken/asynq"
)

const patience = 15 * time.Second

// asynqJobs runs a worker, and queues one task at a time. The step ends when the task's stored result is correct.
func asynqJobs(address string) step {
	connection := asynq.RedisClientOpt{Addr: address}
	client, inspector := asynq.NewClient(connection), asynq.NewInspector(connection)
	worker := asynq.NewServer(connection, asynq.Config{Concurrency: 2, TaskCheckInterval: 100 * time.Millisecond})
	double := func(_ context.Context, task *asynq.Task) error {
		number, err := strconv.Atoi(string(task.Payload()))
		if err == nil {
			_, err = task.ResultWriter().Write([]byte(strconv.Itoa(2 * number)))
		}
		return err
	}
	if err := worker.Start(asynq.HandlerFunc(double)); err != nil {
		panic(err)
	}
	return func(number int) error {
		queued, err := client.Enqueue(asynq.NewTask("double", []byte(strconv.Itoa(number))), asynq.Retention(time.Hour))
		if err != nil {
			return err
		}
		for until := time.Now().Add(patience); time.Now().Before(until); time.Sleep(100 * time.Millisecond) {
			task, err := inspector.GetTaskInfo(queued.Queue, queued.ID)
			if errors.Is(err, asynq.ErrTaskNotFound) || errors.Is(err, asynq.ErrQueueNotFound) {
				return fmt.Errorf("wrong loss of task %d: %w", number, err)
			}
			if err != nil {
				return err
			}
			if task.State == asynq.TaskStateCompleted {
				if string(task.Result) != strconv.Itoa(2*number) {
					return fmt.Errorf("wrong result %q of task %d", task.Result, number)
				}
				return nil
			}
		}
		return fmt.Errorf("task %d was not completed in time", number)
	}
}
