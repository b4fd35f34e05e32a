<?php
// Typical workloads of PHP clients: `php jobs.php NAME PORT`. Each connects in its library's usual way and returns a
// step that is run repeatedly.
declare(strict_types=1);

function same(mixed $found, mixed $wanted): void
{
    if ($found !== $wanted) {
        throw new UnexpectedValueException(json_encode($found));
    }
}

$jobs = [
    "phpredis" => function (int $port): callable {
        return function (int $number) use ($port): void {
            $redis = new Redis(); // as every page does
            $redis->connect("127.0.0.1", $port);
            same($redis->multi()->set("p:a", (string) $number)->incr("p:a")->exec(), [true, $number + 1]);
            same($redis->eval("return redis.call('GET', KEYS[1])", ["p:a"], 1), (string) ($number + 1));
        };
    },
    "phpredis_sessions" => function (int $port): callable {
        ini_set("session.save_handler", "redis");
        ini_set("session.save_path", "tcp://127.0.0.1:$port");
        ini_set("session.use_cookies", "0");
        ini_set("session.cache_limiter", "");
        return function (int $number): void {
            session_id("visitor$number");
            foreach ([1, 2] as $visits) {
                same(session_start(), true);
                $_SESSION["visits"] = ($_SESSION["visits"] ?? 0) + 1;
                same($_SESSION["visits"], $visits);
                same(session_write_close(), true);
            }
        };
    },
    "predis" => function (int $port): callable {
        require "Predis/autoload.php";
        $redis = new Predis\Client(["port" => $port]);
        return function (int $number) use ($redis): void {
            $done = $redis->transaction(fn ($transaction) => $transaction->set("q:a", $number)->incr("q:a"));
            same([(string) $done[0], $done[1]], ["OK", $number + 1]);
            same($redis->eval("return redis.call('GET', KEYS[1])", 1, "q:a"), (string) ($number + 1));
        };
    },
];

set_error_handler(fn (int $level, string $text) => throw new ErrorException($text));
$step = $jobs[$argv[1]]((int) $argv[2]);
for ($number = 1; ; $number++) {
    try {
        $step($number);
        echo "done\n";
    } catch (Throwable $error) {
        echo str_replace("\n", " ", get_class($error) . ": " . $error->getMessage()), "\n";
    }
    usleep(100_000);
}
