package main

import (
	"bytes"
	"context"
	"io"
	"os"

	client "example.org/atoll/client"
)

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	config := client.NewConfiguration()
	config.Servers = client.ServerConfigurations{{URL: os.Getenv("ATOLL_HTTP")}}
	api := client.NewAPIClient(config).DefaultAPI
	ctx := context.WithValue(context.Background(), client.ContextAccessToken, os.Getenv("TOKEN"))
	expected := make([]byte, 256)
	for value := range expected {
		expected[value] = byte(value)
	}
	file, err := os.CreateTemp("", "atoll")
	check(err)
	defer os.Remove(file.Name())
	check(os.WriteFile(file.Name(), expected, 0o600))
	_, _, err = api.Put(ctx, "default", "go/ä").Body(file).Execute()
	check(err)
	found, _, err := api.Read(ctx, "default", "go/ä").Execute()
	check(err)
	defer os.Remove(found.Name())
	read, err := io.ReadAll(found)
	check(err)
	if !bytes.Equal(read, expected) {
		panic("the value read differs from the value written")
	}
}
