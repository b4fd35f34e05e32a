"""Job queue workloads, which run the real libraries: BullMQ, RQ and Celery.

Each workload is a program with the arguments `PORT CLIENTS` that runs both the producers and the workers. It prints the
library's version. Then, for each line of its standard input, which is a duration in seconds, every client repeatedly
submits a job and waits for its completion; the program prints the latency of each job in ms as one JSON array.
"""
