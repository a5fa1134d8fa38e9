package atoll

import (
	"cmp"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// refreshInterval is the time between discoveries, and for which a failed gateway is avoided.
	refreshInterval = 30 * time.Second
	// refreshAfterFailure is the delay of the next discovery after a failure.
	refreshAfterFailure = time.Second
)

type gateway struct {
	URL, Datacenter string
	isSeed          bool
	failedAt        time.Time
}

// gatewayList is the response of /v1/gateways.
type gatewayList struct {
	Datacenter string
	Gateways   []gateway
}

// target is the gateway of one attempt.
type target struct {
	url string
	// datacenter must be named in the request, so that its local levels keep their meaning.
	datacenter     string
	hasAlternative bool
}

// gateways chooses the gateway of each request. docs/develop/libraries.md describes the rules.
type gateways struct {
	mutex          sync.Mutex
	known          []gateway
	current, home  string
	remoteFailover bool
	hasDiscovered  bool
	refreshAt      time.Time
}

func newGateways(seeds []string, home string, remoteFailover bool) *gateways {
	g := &gateways{current: seeds[0], home: home, remoteFailover: remoteFailover}
	for _, url := range seeds {
		g.known = append(g.known, gateway{URL: url, isSeed: true})
	}
	return g
}

func (g *gateways) choose() target {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	chosen := target{url: g.current, hasAlternative: len(g.known) > 1}
	if there := g.find(g.current).Datacenter; there != g.home && (there == "" || !g.remoteFailover) {
		chosen.datacenter = g.home
	}
	return chosen
}

// beginDiscovery returns the gateway to ask, if a discovery is due. After a failure of the first
// discovery, isRetry selects the next seed at once.
func (g *gateways) beginDiscovery(isRetry bool) (string, bool) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	now := time.Now()
	if isRetry && g.hasDiscovered || !isRetry && now.Before(g.refreshAt) {
		return "", false
	}
	g.refreshAt = now.Add(refreshInterval)
	return g.best(g.current), true
}

func (g *gateways) isSeed(url string) bool {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	return g.find(url).isSeed
}

// fail moves on to another gateway, if there is one.
func (g *gateways) fail(url string) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	now := time.Now()
	g.find(url).failedAt = now
	if soon := now.Add(refreshAfterFailure); soon.Before(g.refreshAt) {
		g.refreshAt = soon
	}
	if url == g.current {
		g.current = g.best(url)
	}
}

// learn adopts the list that the gateway source has returned.
func (g *gateways) learn(source string, list gatewayList) {
	g.mutex.Lock()
	defer g.mutex.Unlock()
	earlier := gateways{known: g.known}
	g.known = slices.DeleteFunc(slices.Clone(g.known), func(it gateway) bool { return !it.isSeed })
	// The clients of a failed gateway spread out, and the token never moves to plain HTTP.
	listed := list.Gateways
	rand.Shuffle(len(listed), func(i, j int) { listed[i], listed[j] = listed[j], listed[i] })
	scheme, _, _ := strings.Cut(source, "//")
	for _, it := range append(listed, gateway{URL: source, Datacenter: list.Datacenter}) {
		if g.find(it.URL).URL == "" && strings.HasPrefix(it.URL, scheme) {
			g.known = append(g.known, gateway{URL: it.URL, failedAt: earlier.find(it.URL).failedAt})
		}
		g.find(it.URL).Datacenter = it.Datacenter
	}
	g.find(source).failedAt = time.Time{}
	g.home, g.hasDiscovered = cmp.Or(g.home, list.Datacenter), true
	g.current = g.best(source)
}

// find returns the entry of a gateway, or an empty one if it is unknown.
func (g *gateways) find(url string) *gateway {
	for i := range g.known {
		if g.known[i].URL == url {
			return &g.known[i]
		}
	}
	return &gateway{}
}

// best returns a gateway that has not failed recently, is local and was given by the user.
func (g *gateways) best(preferred string) string {
	now := time.Now()
	rank := func(it gateway) []time.Duration {
		ranks := []time.Duration{-min(now.Sub(it.failedAt), refreshInterval), 0, 0, 0}
		isRemote := it.Datacenter != "" && it.Datacenter != g.home
		for i, isWorse := range []bool{isRemote, !it.isSeed, it.URL != preferred} {
			if isWorse {
				ranks[i+1] = 1
			}
		}
		return ranks
	}
	return slices.MinFunc(g.known, func(a, b gateway) int { return slices.Compare(rank(a), rank(b)) }).URL
}
