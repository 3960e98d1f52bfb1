// Command bench-replication measures the cost of replica acknowledgements and of Cluster. Rounds are interleaved,
// so that a change in the machine's speed affects both sides of each ratio.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"time"

	"github.com/claimlock/claimlock/tests/robustness/lab"
)

var (
	rounds   = flag.Int("rounds", 7, "measurements per case")
	duration = flag.Duration("duration", 2500*time.Millisecond, "duration of one measurement")
	load     = flag.String("load", "--in-flight 256", "flags for claimlock bench")
	baseline = flag.String("baseline", "", "absolute path of a binary to compare standalone throughput with")
)

// deleteRecords deletes the claims and locks. The servers would treat a flush as a loss of data, and stop granting.
const deleteRecords = `for _, key in ipairs(redis.call('KEYS', 'cl:[cl]:*')) do redis.call('DEL', key) end`

type setup struct {
	name   string
	stores *lab.Deployment
	server *lab.Server
}

type benchmark struct {
	setup
	workload   string
	rates, cpu []float64
}

func main() {
	flag.Parse()
	lab.Main(run)
}

func run(t lab.T) {
	binary := lab.Binary(t)
	single := lab.StartStores(t, lab.Config{Kind: "managed", Direct: true})
	replicated := lab.StartStores(t, lab.Config{Kind: "managed", Replicas: 1, Direct: true})
	sharded := lab.StartStores(t, lab.Config{Kind: "cluster", Direct: true})
	standalone := setup{"standalone", single, single.AddServer(binary)}
	cluster := setup{"three shards", sharded, sharded.AddServer(binary)}

	var all []*benchmark
	add := func(s setup, workload string) *benchmark {
		all = append(all, &benchmark{setup: s, workload: workload})
		return all[len(all)-1]
	}
	acks0 := add(setup{"one replica, acks 0", replicated, replicated.AddServer(binary, lab.NoAcks)}, "claim")
	acks1 := add(setup{"one replica, acks 1", replicated, replicated.AddServer(binary, "--redis-replica-acks=1")}, "claim")
	byDefault := add(setup{"one replica, default", replicated, replicated.AddServer(binary)}, "claim")
	var before *benchmark
	if *baseline != "" {
		before = add(setup{"standalone, baseline", single, single.AddServer(*baseline)}, "claim")
	}
	standaloneClaim, clusterClaim := add(standalone, "claim"), add(cluster, "claim")
	for _, workload := range []string{"claim --complete", "lock"} {
		add(standalone, workload)
		add(cluster, workload)
	}

	order := slices.Clone(all)
	for _, b := range order {
		b.measure(t, *duration/5) // warm-up
	}
	for round := range *rounds {
		t.Logf("round %d of %d", round+1, *rounds)
		for _, b := range order {
			rate, cpu := b.measure(t, *duration)
			b.rates, b.cpu = append(b.rates, rate), append(b.cpu, cpu)
		}
		slices.Reverse(order)
	}

	fmt.Printf("\n%s; %s; median (range) of %d rounds of %s.\n", lab.RedisVersion(), *load, *rounds, *duration)
	fmt.Println("\n| Set-up | `claimlock bench` | Claims or pairs per second | CPU of the primaries for each, µs |\n|---|---|---|---|")
	for _, b := range all {
		fmt.Printf("| %s | `%s` | %s | %s |\n", b.name, b.workload, summary(b.rates, 0), summary(b.cpu, 1))
	}
	fmt.Println("\n| Ratio of medians | Value |\n|---|---|")
	ratio := func(name string, a, b []float64) { fmt.Printf("| %s | %.2f |\n", name, lab.Median(a)/lab.Median(b)) }
	ratio("Claim throughput, acks 1 against acks 0", acks1.rates, acks0.rates)
	ratio("Claim throughput, the default with one replica against acks 0", byDefault.rates, acks0.rates)
	ratio("Redis CPU per claim, three shards against standalone", clusterClaim.cpu, standaloneClaim.cpu)
	if before != nil {
		ratio("Standalone claim throughput against the baseline", standaloneClaim.rates, before.rates)
	}
}

// measure returns the claims or pairs per second, and the microseconds of Redis CPU time for each.
func (b *benchmark) measure(t lab.T, duration time.Duration) (rate, cpu float64) {
	args := fmt.Sprintf("bench %s %s --endpoint http://%s --duration %dms --warm-up 0s --output json",
		b.workload, *load, b.server.GRPC, duration.Milliseconds())
	cmd := exec.CommandContext(t.Context(), lab.Binary(t), strings.Fields(args)...)
	cmd.Env, cmd.Stderr = lab.Environ(), os.Stderr
	start := b.cpuSeconds()
	output, err := cmd.Output()
	if err != nil {
		t.Fatalf("claimlock %s on %s: %v\n%s", args, b.name, err, output)
	}
	used := b.cpuSeconds() - start
	var report struct{ Done, PerSecond float64 }
	lab.Must(t, json.Unmarshal(output, &report))
	for _, s := range b.stores.Shards {
		s.Primary.Do("EVAL", deleteRecords, 0)
		// By default, a server would continue without a replica that is still deleting.
		s.AwaitReplicas()
	}
	b.stores.Heal()
	return report.PerSecond, used * 1e6 / report.Done
}

func (s setup) cpuSeconds() (total float64) {
	for _, shard := range s.stores.Shards {
		total += shard.Primary.Number("cpu", "used_cpu_user") + shard.Primary.Number("cpu", "used_cpu_sys")
	}
	return total
}

func summary(values []float64, decimals int) string {
	return fmt.Sprintf("%.*f (%.*f–%.*f)", decimals, lab.Median(values), decimals, slices.Min(values), decimals, slices.Max(values))
}
