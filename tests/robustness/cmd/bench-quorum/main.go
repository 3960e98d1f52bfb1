// Command bench-quorum compares lock throughput on a three-member quorum with three-node etcd. Rounds are interleaved,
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

const (
	target = 1.5
	warmUp = 500 * time.Millisecond
	// someFailed is the exit code of `claimlock bench` if its report includes failed pairs.
	someFailed = 83
)

var (
	rounds   = flag.Int("rounds", 5, "measurements per case")
	duration = flag.Duration("duration", 3*time.Second, "duration of one measurement")
	load     = flag.String("load", "--in-flight 128", "flags for both load generators")
	rivals   = flag.String("rivals", "target/release/rivals", "etcd's load generator, built from benches/compare/rivals")
)

type benchmark struct {
	name, durability string
	program, args    string
	rates            []float64
	failed           int
}

func main() {
	flag.Parse()
	lab.Main(run)
}

func run(t lab.T) {
	quorum := startQuorum(t, "no persistence")
	synced := startQuorum(t, "`appendfsync always`", "appendonly", "yes", "appendfsync", "always")
	etcd := startEtcd(t, "syncs every commit (default)")
	unsynced := startEtcd(t, "`--unsafe-no-fsync`", "--unsafe-no-fsync")
	all := []*benchmark{quorum, synced, etcd, unsynced}

	order := slices.Clone(all)
	for round := range *rounds {
		t.Logf("round %d of %d", round+1, *rounds)
		for _, b := range order {
			b.measure(t)
		}
		slices.Reverse(order)
	}

	version, err := exec.Command("etcd", "--version").Output()
	lab.Must(t, err)
	fmt.Printf("\n%s, etcd %s; %s; median (range) of %d rounds of %s.\n", lab.RedisVersion(), strings.Fields(string(version))[2], *load, *rounds, *duration)
	fmt.Println("\n| Set-up | Durability | Lock pairs per second | Failed pairs |\n|---|---|---|---|")
	for _, b := range all {
		fmt.Printf("| %s | %s | %.0f (%.0f–%.0f) | %d |\n", b.name, b.durability, b.median(), slices.Min(b.rates), slices.Max(b.rates), b.failed)
	}
	ratio := quorum.median() / etcd.median()
	fmt.Println("\n| Claimlock against etcd | Ratio of medians |\n|---|---|")
	fmt.Printf("| No persistence against etcd's default | %.2f (target: at least %.1f%s) |\n", ratio, target, map[bool]string{true: "; MISSED"}[ratio < target])
	fmt.Printf("| Both sync every write | %.2f |\n", synced.median()/etcd.median())
	fmt.Printf("| Neither syncs | %.2f |\n", quorum.median()/unsynced.median())
}

// startQuorum starts one server and three members with the given Redis settings.
func startQuorum(t lab.T, durability string, settings ...any) *benchmark {
	d := lab.StartStores(t, lab.Config{Kind: "quorum", QuorumSize: 3, MaxLease: time.Minute, Direct: true})
	server := d.AddServer(lab.Binary(t))
	for _, n := range d.Members {
		if len(settings) > 0 {
			n.Do("CONFIG", append([]any{"SET"}, settings...)...)
		}
		n.EditMarker("quarantine_end", 0) // A new member has no leases to wait for.
	}
	d.Heal()
	args := fmt.Sprintf("bench lock --endpoint http://%s --duration %dms --warm-up %dms --output json",
		server.GRPC, duration.Milliseconds(), warmUp.Milliseconds())
	return &benchmark{name: "Claimlock, three members", durability: durability, program: lab.Binary(t), args: args}
}

// startEtcd directs the load at the leader, which saves etcd a forwarding hop. Its leases are created in advance.
func startEtcd(t lab.T, durability string, flags ...string) *benchmark {
	leader := lab.NewDeployment(t).StartEtcd(flags...)
	args := fmt.Sprintf("etcd --endpoint %s --duration %f --warm-up %f", leader, duration.Seconds(), warmUp.Seconds())
	return &benchmark{name: "etcd, three nodes", durability: durability, program: *rivals, args: args}
}

// measure records the rate of successful pairs.
func (b *benchmark) measure(t lab.T) {
	cmd := exec.CommandContext(t.Context(), b.program, strings.Fields(b.args+" "+*load)...)
	cmd.Env, cmd.Stderr = lab.Environ(), os.Stderr
	output, err := cmd.Output()
	if err != nil && cmd.ProcessState.ExitCode() != someFailed {
		t.Fatalf("%s: %v\n%s", cmd, err, output)
	}
	var report struct {
		PerSecond float64
		Failed    int
	}
	lab.Must(t, json.Unmarshal(output, &report))
	b.rates = append(b.rates, report.PerSecond)
	if b.failed += report.Failed; report.Failed > 0 {
		t.Logf("%s: %s", b.name, output)
	}
}

func (b *benchmark) median() float64 { return lab.Median(b.rates) }
