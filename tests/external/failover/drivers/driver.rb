# Drives the Ruby snippet: driver.rb PREFIX.
require "snippet"

$stdout.sync = true
(0..).each do |number|
  key = "#{ARGV[0]}-#{number}"
  begin
    CLIENT.call("SET", key, key)
    puts CLIENT.call("GET", key) == key ? "ok" : "wrong"
  rescue RedisClient::Error => e
    puts e.inspect
  end
  sleep 0.2
end
