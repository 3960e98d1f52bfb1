// Command bench-election measures observers, lock groups, and leader handover against etcd's election.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

var (
	handovers = flag.Int("handovers", 200, "resignations per set-up")
	observers = flag.Int("observers", 1000, "observers to compare with one")
	changes   = flag.Int("changes", 30, "changes that each observer sees")
	window    = flag.Duration("window", 30*time.Second, "duration of one CPU measurement; observers start over half as long")
	rounds    = flag.Int64("rounds", 10000, "LockAll rounds, in total")
)

func main() {
	flag.Parse()
	lab.Main(func(t lab.T) {
		d := startClaimlock(t, 1)
		fmt.Printf("%s, standalone, no persistence.\n\n", lab.RedisVersion())
		fmt.Printf("| Observers | Median delay, ms | Maximum, ms | Redis CPU in %s, ms |\n|---|---|---|---|\n", *window)
		one, many := observe(t, d, 1), observe(t, d, *observers)
		fmt.Printf("\nRedis CPU ratio: %.2f (target: at most 1.5).\n", many/one)
		lockGroups(t, d)
		handOver(t, []*election{
			claimlockElection(t, d, "Claimlock, standalone"), etcdElection(t, 1, true), etcdElection(t, 1, false),
			claimlockElection(t, startClaimlock(t, 3), "Claimlock, 3-member quorum"), etcdElection(t, 3, true), etcdElection(t, 3, false),
		})
	})
}

func startClaimlock(t lab.T, members int) *lab.Deployment {
	kind := map[int]string{1: "managed", 3: "quorum"}[members]
	d := lab.StartStores(t, lab.Config{Kind: kind, QuorumSize: members, MaxLease: time.Minute, Direct: true})
	d.AddServer(lab.Binary(t))
	for _, n := range d.Members {
		n.EditMarker("quarantine_end", 0) // A new member has no leases to wait for.
	}
	d.Heal()
	return d
}

func connect(t lab.T, d *lab.Deployment) *claimlock.Client {
	client, err := claimlock.New(claimlock.Config{Endpoint: "http://" + d.Servers[0].GRPC})
	lab.Must(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

func receive[V any](t lab.T, what string, from <-chan V) (value V) {
	select {
	case value = <-from:
	case <-t.Context().Done():
		t.Fatalf("interrupted")
	case <-time.After(lab.Timeout + *window):
		t.Fatalf("timed out waiting for %s", what)
	}
	return value
}

// observe returns the Redis CPU time. It measures that first, because a change aligns the observers' long polls.
func observe(t lab.T, d *lab.Deployment, count int) float64 {
	client, leader, redis := connect(t, d), connect(t, d), d.Shards[0].Primary
	defer leader.Close()
	defer client.Close()
	lock, err := leader.Lock(t.Context(), "observed", claimlock.LockOptions{})
	lab.Must(t, err)
	seen := make(chan time.Time, count)
	for i := range count {
		time.AfterFunc(*window/2*time.Duration(i)/time.Duration(count), func() {
			for _, err := range client.Observe(t.Context(), "observed", claimlock.ObserveOptions{}) {
				if err == nil {
					seen <- time.Now()
				}
			}
		})
	}
	for range count {
		receive(t, "the initial state", seen)
	}
	cpu := func() float64 { return redis.Number("cpu", "used_cpu_sys") + redis.Number("cpu", "used_cpu_user") }
	before := cpu()
	receive(t, "the window", time.After(*window))
	used, delays := cpu()-before, []float64{}
	for i := range *changes {
		time.Sleep(100*time.Millisecond + rand.N(250*time.Millisecond)) // Covers every phase of the server's poll.
		start := time.Now()
		if i%2 == 0 {
			_, err = lock.Release(t.Context())
		} else {
			lock, err = leader.Lock(t.Context(), "observed", claimlock.LockOptions{})
		}
		lab.Must(t, err)
		for range count {
			delays = append(delays, receive(t, "an observer", seen).Sub(start).Seconds()*1000)
		}
	}
	fmt.Printf("| %d | %.0f | %.0f | %.1f |\n", count, lab.Median(delays), slices.Max(delays), used*1000)
	return used
}

func lockGroups(t lab.T, d *lab.Deployment) {
	var started atomic.Int64
	var holders [5]atomic.Int64
	start, results := time.Now(), make(chan error)
	for range 8 {
		go func(client *claimlock.Client) {
			for started.Add(1) <= *rounds {
				picked, resources := rand.Perm(len(holders))[:3], []claimlock.Resource{}
				for _, i := range picked {
					resources = append(resources, claimlock.Resource{Name: fmt.Sprint("resource-", i)})
				}
				results <- client.WithLockAll(t.Context(), resources, claimlock.LockOptions{Wait: 10 * time.Second}, func(context.Context, *claimlock.LockGroup) error {
					for _, i := range picked {
						defer holders[i].Add(-1)
						if holders[i].Add(1) != 1 {
							return errors.New("two workers held the same resource")
						}
					}
					time.Sleep(time.Millisecond) // Long enough for an overlap to show.
					return nil
				})
			}
		}(connect(t, d))
	}
	for range *rounds {
		lab.Must(t, receive(t, "a lock group", results))
	}
	fmt.Printf("LockAll: 8 workers, 3 of 5 resources, %d rounds in %.1f s; no overlap or timeout.\n", *rounds, time.Since(start).Seconds())
}

// An election has two candidates with their own connections. Each campaigns, runs work and resigns.
type election struct {
	name, fsync string
	candidates  [2]func(work func()) error
	resign      chan struct{}
	delays      []float64
}

func claimlockElection(t lab.T, d *lab.Deployment, name string) *election {
	e := &election{name: name, fsync: "never (no persistence)", resign: make(chan struct{})}
	for i := range e.candidates {
		client := connect(t, d)
		e.candidates[i] = func(work func()) error {
			return client.Lead(t.Context(), "election", claimlock.LeadOptions{}, func(context.Context, int64) error { work(); return nil })
		}
	}
	return e
}

// etcdElection connects to etcd's leader, which saves a forwarding hop. For one node, it removes the followers.
func etcdElection(t lab.T, nodes int, syncs bool) *election {
	url := lab.NewDeployment(t).StartEtcd("--strict-reconfig-check=false", fmt.Sprint("--unsafe-no-fsync=", !syncs))
	e := &election{fsync: map[bool]string{true: "every commit (default)", false: "never (`--unsafe-no-fsync`)"}[syncs], resign: make(chan struct{})}
	for i := range e.candidates {
		client, err := etcd.NewFromURL(url)
		lab.Must(t, err)
		t.Cleanup(func() { client.Close() })
		status, err := client.Status(t.Context(), url)
		lab.Must(t, err)
		list, err := client.MemberList(t.Context())
		lab.Must(t, err)
		for _, member := range list.Members {
			if nodes == 1 && member.ID != status.Header.MemberId {
				_, err = client.MemberRemove(t.Context(), member.ID)
				lab.Must(t, err)
			}
		}
		e.name = fmt.Sprintf("etcd %s, %d-node", status.Version, len(list.Members))
		session, err := concurrency.NewSession(client, concurrency.WithTTL(15))
		lab.Must(t, err)
		e.candidates[i] = func(work func()) error {
			campaign := concurrency.NewElection(session, "election")
			if err := campaign.Campaign(t.Context(), "candidate"); err != nil {
				return err
			}
			work()
			return campaign.Resign(t.Context())
		}
	}
	return e
}

// handOver interleaves the set-ups: in each round, their leaders resign one at a time in random order.
func handOver(t lab.T, elections []*election) {
	elected, ended := make(chan time.Time, len(elections)), make(chan error, len(elections))
	campaign := func(e *election, term int) {
		ended <- e.candidates[term%2](func() { elected <- time.Now(); <-e.resign })
	}
	for _, e := range elections {
		go campaign(e, 0)
		receive(t, e.name, elected)
	}
	for round := range *handovers {
		for _, e := range elections {
			go campaign(e, round+1)
		}
		time.Sleep(200 * time.Millisecond) // Lets the successors queue. A new etcd watch can take 100 ms to catch up.
		for _, i := range rand.Perm(len(elections)) {
			e, start := elections[i], time.Now()
			e.resign <- struct{}{}
			lab.Must(t, receive(t, e.name, ended))
			e.delays = append(e.delays, receive(t, e.name, elected).Sub(start).Seconds()*1000)
		}
	}
	fmt.Printf("\n| Set-up | fsync | Median of %d handovers, ms | p99, ms |\n|---|---|---|---|\n", *handovers)
	for _, e := range elections {
		close(e.resign)
		lab.Must(t, receive(t, e.name, ended))
		slices.Sort(e.delays)
		fmt.Printf("| %s | %s | %.2f | %.2f |\n", e.name, e.fsync, lab.Median(e.delays), e.delays[(len(e.delays)*99-1)/100])
	}
}
