<?php
// Reads the slot map at the given port. After each line of input, it uses 200 keys and prints the number of its primaries.
$client = new RedisCluster(null, ["127.0.0.1:$argv[1]"], 10, 10);
while (fgets(STDIN)) {
    for ($key = 0; $key < 200; $key++) {
        $client->set("key:$key", "$key");
        $client->get("key:$key") === "$key" or exit(1);
    }
    echo count($client->_masters()), "\n";
}
