# The client of redis_py.py, with redis-rb 4 or 5. Its default timeouts are sufficient.
require "json"
require "redis"

$stdout.sync = true
settings = JSON.parse(ARGV[0])
client = Redis.new(
  url: "redis://#{settings["service"]}",
  sentinels: settings["sentinels"].map { |host, port| { host: host, port: port } },
  username: settings["user"],
  password: settings["password"]
)
(0..).each do |number|
  client.sadd(settings["key"], [number])
  puts number
rescue StandardError => error
  warn error.inspect
ensure
  sleep 0.05
end
