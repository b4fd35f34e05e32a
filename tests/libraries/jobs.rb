# Typical workloads of Ruby libraries: `ruby jobs.rb NAME PORT...`. Each connects in its library's usual way, starts its
# workers, and returns a step that is run repeatedly.
require "timeout"
require "redis"

$stdout.sync = true
WAIT_S = 30

def redis_rb(port)
  redis = Redis.new(port: port)
  lambda do |number|
    pair = redis.multi { |transaction| transaction.set("r:a", number); transaction.incr("r:a") }
    raise "answered #{pair}" unless pair == ["OK", number + 1]
    raise "a script" unless redis.eval("return redis.call('GET', KEYS[1])", ["r:a"]) == (number + 1).to_s
  end
end

def sidekiq(port)
  sidekiq_at(url: "redis://127.0.0.1:#{port}/5")
end

def sidekiq_sentinel(*ports)
  sidekiq_at(url: "redis://mymaster/5", role: :master, sentinels: ports.map { |port| { host: "127.0.0.1", port: port } })
end

def sidekiq_at(redis)
  require "sidekiq"
  require "sidekiq/launcher"
  require "sidekiq/fetch"
  Sidekiq.logger.level = Logger::FATAL
  [:configure_client, :configure_server].each do |each|
    Sidekiq.public_send(each) { |config| config.redis = redis.dup }
  end
  Sidekiq.redis = redis.dup
  results = Queue.new
  Object.const_set(:Double, Class.new do
    include Sidekiq::Job
    define_method(:perform) { |number| results << 2 * number }
  end)
  options = Sidekiq.options.merge(queues: ["default"], concurrency: 2, poll_interval_average: 1)
  options[:fetch] = Sidekiq::BasicFetch.new(options)
  Sidekiq::Launcher.new(options).run
  lambda do |number|
    Double.perform_async(number)
    Timeout.timeout(WAIT_S) { nil until results.pop == 2 * number }
  end
end

step = method(ARGV[0]).call(*ARGV.drop(1).map(&:to_i))
(1..).each do |number|
  begin
    step.call(number)
    puts "done"
  rescue StandardError => error
    puts "#{error.class}: #{error.message}".tr("\n", " ")
  end
  sleep 0.1
end
