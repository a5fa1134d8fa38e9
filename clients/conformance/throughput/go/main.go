// Prints the reads per second of the key "k" in 32 goroutines.
package main

import (
	"context"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	"atoll"
)

func main() {
	client, err := atoll.FromEnvironment()
	if err != nil {
		log.Fatal(err)
	}
	var reads atomic.Int64
	for range 32 {
		go func() {
			for bucket := client.Bucket("default"); ; reads.Add(1) {
				if _, err := bucket.Get(context.Background(), "k"); err != nil {
					log.Fatal(err)
				}
			}
		}()
	}
	time.Sleep(time.Second)
	reads.Store(0)
	time.Sleep(3 * time.Second)
	fmt.Println(reads.Load() / 3)
}
