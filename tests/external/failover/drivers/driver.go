// Drives the Go snippet, which replaces the marked line: driver PREFIX.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"time"

	"github.com/redis/go-redis/v9"
)

// Only the snippet's TLS lines use these packages.
var _, _ = tls.Dial, x509.NewCertPool

func main() {
	// SNIPPET
	for number := 0; ; number++ {
		key, value := fmt.Sprint(os.Args[1], "-", number), ""
		err := client.Set(context.Background(), key, key, 0).Err()
		if err == nil {
			value, err = client.Get(context.Background(), key).Result()
		}
		switch {
		case err == nil && value == key:
			fmt.Println("ok")
		case err == nil || err == redis.Nil:
			fmt.Println("wrong")
		default:
			fmt.Println(err)
		}
		time.Sleep(200 * time.Millisecond)
	}
}
