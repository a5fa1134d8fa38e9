// Package atoll is a client for the Atoll key-value store.
//
//	client, err := atoll.FromEnvironment() // after: eval "$(atoll testnet env)"
//	carts := client.Bucket("default", atoll.W(atoll.Quorum))
//	written, err := carts.Put(ctx, "cart", []byte("apples"))
//	cart, err := carts.Get(ctx, "cart", atoll.R(atoll.One))
//
// Keys are strings, which may contain any bytes. Transient failures are retried on other gateways
// without applying a write twice. Every failed request returns an [*Error], which states whether a
// write may have been applied.
//
// A call ends at the deadline of its context or, if there is none, after [Config.Timeout].
package atoll

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"strings"
	"time"
)

// Config holds the settings of a [Client]. Only URLs and Token are required.
type Config struct {
	// URLs are the base URLs of one or more gateways. They must have the same scheme.
	URLs []string
	// Token is an API token.
	Token string
	// TLS configures https URLs. The default trusts the system's certificates.
	TLS *tls.Config
	// Datacenter is the client's datacenter. The default is that of the first gateway to respond.
	Datacenter string
	// RemoteFailover lets local levels refer to another datacenter if no local gateway works.
	RemoteFailover bool
	// DisableDiscovery restricts the client to URLs.
	DisableDiscovery bool
	// Timeout limits a request and its retries if the context has no deadline. The default is 10 s.
	Timeout time.Duration
	// AttemptTimeout is the time after which a request is first repeated on another gateway. The
	// default is 2 s.
	AttemptTimeout time.Duration
	// MaxConnections limits concurrent HTTP requests, except for streams and locks. Concurrent
	// calls for single keys share a request. The default is 64.
	MaxConnections int
	// MaxResponseBytes limits a response or an event. The default is 64 MiB.
	MaxResponseBytes int
}

// ConfigFromEnvironment reads ATOLL_HTTP, which may list several URLs with commas, and
// ATOLL_DATACENTER. The token is ATOLL_TOKEN, or else the one in the testnet's file ATOLL_CURL.
func ConfigFromEnvironment() (Config, error) {
	urls, token := os.Getenv("ATOLL_HTTP"), os.Getenv("ATOLL_TOKEN")
	if path := os.Getenv("ATOLL_CURL"); token == "" && path != "" {
		text, err := os.ReadFile(path)
		if err != nil {
			return Config{}, fmt.Errorf("atoll: cannot read ATOLL_CURL: %w", err)
		}
		if match := regexp.MustCompile(`Bearer ([\w-]+)`).FindSubmatch(text); match != nil {
			token = string(match[1])
		}
	}
	if urls == "" || token == "" {
		return Config{}, errors.New(
			`atoll: set ATOLL_HTTP and ATOLL_TOKEN, or run: eval "$(atoll testnet env)"`)
	}
	datacenter := os.Getenv("ATOLL_DATACENTER")
	return Config{URLs: strings.Split(urls, ","), Token: token, Datacenter: datacenter}, nil
}

// Client is a connection to a cluster. It is safe for concurrent use.
type Client struct {
	config        Config
	authorization []string
	gateways      *gateways
	transport     *http.Transport
	permits       chan struct{}
	coalescer     coalescer
}

// FromEnvironment returns a client with the settings of [ConfigFromEnvironment].
func FromEnvironment() (*Client, error) {
	config, err := ConfigFromEnvironment()
	if err != nil {
		return nil, err
	}
	return New(config)
}

// New returns a client without connecting. It fails if a setting is invalid.
func New(config Config) (*Client, error) {
	config.Token = strings.TrimSpace(config.Token)
	config.Timeout = cmp.Or(config.Timeout, 10*time.Second)
	config.AttemptTimeout = cmp.Or(config.AttemptTimeout, 2*time.Second)
	config.MaxConnections = cmp.Or(config.MaxConnections, 64)
	config.MaxResponseBytes = cmp.Or(config.MaxResponseBytes, 64<<20)
	seeds, err := config.check()
	if err != nil {
		return nil, fmt.Errorf("atoll: cannot create the client: %w", err)
	}
	return &Client{
		config:        config,
		authorization: []string{"Bearer " + config.Token},
		gateways:      newGateways(seeds, config.Datacenter, config.RemoteFailover),
		permits:       make(chan struct{}, config.MaxConnections),
		coalescer:     coalescer{open: map[destination]*callBatch{}},
		transport: &http.Transport{
			DialContext:         (&net.Dialer{Timeout: config.Timeout / 2}).DialContext,
			TLSClientConfig:     config.TLS,
			TLSHandshakeTimeout: config.Timeout,
			DisableCompression:  true,
			MaxIdleConnsPerHost: config.MaxConnections,
			// The gateway and common proxies close a connection after about a minute.
			IdleConnTimeout: 30 * time.Second,
		},
	}, nil
}

// check validates the settings and returns the URLs without trailing slashes.
func (c Config) check() ([]string, error) {
	var seeds []string
	schemes := map[string]bool{}
	for _, text := range c.URLs {
		text = strings.TrimRight(strings.TrimSpace(text), "/")
		parsed, err := url.Parse(text)
		if err != nil || parsed.Host == "" || parsed.User != nil || strings.ContainsAny(text, "?#") {
			return nil, fmt.Errorf("%q is not a URL such as https://HOST:PORT", text)
		}
		seeds, schemes[parsed.Scheme] = append(seeds, text), true
	}
	switch {
	case len(schemes) != 1 || !schemes["http"] && !schemes["https"]:
		return nil, errors.New("all URLs must start with http://, or all with https://")
	case c.TLS != nil && schemes["http"]:
		return nil, errors.New("TLS requires https URLs")
	case !regexp.MustCompile(`^[!-~]+$`).MatchString(c.Token):
		return nil, errors.New("the token must be printable ASCII without spaces")
	case c.Timeout < 0 || c.AttemptTimeout < 0 || c.MaxConnections < 0 || c.MaxResponseBytes < 0:
		return nil, errors.New("timeouts and limits must not be negative")
	}
	return seeds, nil
}

// Close closes the idle connections. A later request opens a new one.
func (c *Client) Close() { c.transport.CloseIdleConnections() }

// Gateway returns the URL of the gateway that receives the next request.
func (c *Client) Gateway() string { return c.gateways.choose().url }

// Bucket returns a bucket whose requests use the given defaults wherever they apply.
func (c *Client) Bucket(name string, defaults ...Option) *Bucket {
	bucket := &Bucket{client: c, name: name, defaults: asDefaults(defaults)}
	if name == "" {
		return bucket.With(invalid("the name of a bucket must not be empty"))
	}
	return bucket
}

// BucketSpec defines a new bucket.
type BucketSpec struct {
	Kind Kind `json:"kind"`
	// Sorted makes each key hold rows that are ordered by a sort key.
	Sorted bool `json:"sorted,omitempty"`
	// Index also orders the rows of a register or LWW bucket by "value", or those of a map by
	// the register or LWW field with this name. Counters cannot be indexed.
	Index string `json:"index,omitempty"`
	// Indexes defines secondary indexes for [Bucket.Find], such as "total": "/total:number".
	Indexes map[string]string `json:"indexes,omitempty"`
	// N is the number of replicas in each datacenter. The default is the cluster's.
	N int `json:"n,omitempty"`
	// Datacenters pins the bucket. If it is nil, the bucket is stored in all of them.
	Datacenters []string `json:"datacenters,omitzero"`
	// Feed enables [Bucket.Changes].
	Feed bool `json:"feed,omitempty"`
	// Properties are those of `atoll bucket create`, such as "w": "all" or "ttl": "1h".
	Properties map[string]string `json:"properties,omitempty"`
}

// BucketInfo is the definition of an existing bucket.
type BucketInfo struct {
	Name string `json:"name"`
	ID   string `json:"id"`
	BucketSpec
	// Builds lists the unfinished builds. Only [Client.BucketInfo] reports them.
	Builds []IndexBuild `json:"builds,omitempty"`
}

// Alteration changes a bucket. A nil field stays as it is.
type Alteration struct {
	Feed *bool `json:"feed,omitempty"`
	// Index replaces the value index. An empty string removes it.
	Index *string `json:"index,omitempty"`
	// Indexes adds or replaces secondary indexes by name, and drops those whose definition is nil.
	Indexes map[string]any `json:"indexes,omitempty"`
	// Properties sets properties, and resets those whose value is nil.
	Properties map[string]any `json:"properties,omitempty"`
}

// BucketChange is the result of a change of a bucket.
type BucketChange struct {
	ID      string `json:"id"`
	Changed bool   `json:"changed"`
	// Missing lists the nodes that will receive the change later.
	Missing []string `json:"missing"`
}

// Buckets lists the buckets that the token may read.
func (c *Client) Buckets(ctx context.Context) ([]BucketInfo, error) {
	list, err := call[struct{ Buckets []BucketInfo }](ctx, c, get("/v1/buckets"))
	return list.Buckets, err
}

// BucketInfo returns the definition of the bucket NAME or NAME@ID.
func (c *Client) BucketInfo(ctx context.Context, name string) (BucketInfo, error) {
	return call[BucketInfo](ctx, c, get(bucketPath(name)))
}

// CreateBucket creates a bucket, unless an identical one exists, and returns it. It needs a token
// with the right "manage", and fails with [ErrBucketExists] if a different bucket has the name.
func (c *Client) CreateBucket(ctx context.Context, name string, spec BucketSpec) (*Bucket, error) {
	if _, err := call[BucketChange](ctx, c, write("PUT", bucketPath(name), spec)); err != nil {
		return nil, err
	}
	return c.Bucket(name), nil
}

// AlterBucket changes the properties, the feed or the indexes of a bucket.
func (c *Client) AlterBucket(ctx context.Context, name string, change Alteration) (BucketChange, error) {
	return call[BucketChange](ctx, c, write("POST", bucketPath(name), change))
}

// DropBucket permanently deletes a bucket and all its data.
func (c *Client) DropBucket(ctx context.Context, name string) (BucketChange, error) {
	info, err := c.BucketInfo(ctx, name)
	if err != nil {
		return BucketChange{}, err
	}
	change, err := call[BucketChange](ctx, c, write("DELETE", bucketPath(info.Name+"@"+info.ID), nil))
	if errors.Is(err, ErrBucketNotFound) { // dropped by an earlier attempt or by another client
		return BucketChange{ID: info.ID}, nil
	}
	return change, err
}

func bucketPath(name string) string { return "/v1/buckets/" + url.PathEscape(name) }
