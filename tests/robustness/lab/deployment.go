// Package lab runs Claimlock on real, replicated Redis servers on loopback, and injects faults into them.
package lab

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"
)

// Topology is an arrangement of Redis nodes. Automatic failover is enabled only from Failover until the
// promotion, so that a stalled test machine cannot add a failover to a schedule.
type Topology interface {
	// Failover promotes a replica and returns the time of the promotion. Unless the failover is planned, the
	// primary must already be unreachable.
	Failover(s *Shard, planned bool) time.Time
	// serverFlags are the `claimlock serve` flags that select this topology.
	serverFlags() []string
	// repair returns killed and deposed nodes to service.
	repair()
	// converged reports whether the topology is ready for another failover.
	converged() bool
}

var topologies = map[string]func(*Deployment) Topology{
	"managed":  startManaged,
	"sentinel": startSentinel,
	"cluster":  startCluster,
	"quorum":   startQuorum,
}

// servers is the number of Claimlock servers that Start starts.
const servers = 2

// NoAcks is the flag with which a server never waits for a replica.
const NoAcks = "--redis-replica-acks=0"

type Config struct {
	Kind       string // a key of topologies
	Replicas   int    // per shard
	Acks       int    // 0 leaves the server's default; see NoAcks
	Ledger     bool
	Standby    Standby  // of the ledger
	Flags      []string // for `claimlock serve`
	Direct     bool     // omits the proxies, and with them the network faults
	Binary     string   // replaces the binary under test
	Padding    int      // bytes that clients add to each stored response
	FakeClocks bool
	ACL        bool // limits the servers to the documented ACL on the data nodes
	// Aliases lists proxies in a Sentinel or Cluster URL. Like DNS names, they can later lead elsewhere.
	Aliases    bool
	firstEpoch int

	// These apply only to a quorum.
	QuorumSize int
	MaxLease   time.Duration
	Redlock    string // the absolute path of a Node.js program that replaces the Claimlock servers
}

// Deployment is a topology and the Claimlock servers that use it.
type Deployment struct {
	Config
	Topology
	Dir      string // contains the logs, and is kept after a failure
	Shards   []*Shard
	Members  []*Node // of the lock quorum
	Servers  []*Server
	Postgres *Postgres

	t       T
	nodes   []*Node  // including Sentinels
	seeds   []*Node  // listed in a Sentinel or Cluster URL
	aliases []*Proxy // one per seed
	acl     string   // the arguments of ACL SETUSER
}

// Binary returns the path of the Claimlock binary under test.
func Binary(t T) string {
	path := os.Getenv("CLAIMLOCK_BIN")
	if !filepath.IsAbs(path) {
		t.Fatalf("set CLAIMLOCK_BIN to the absolute path of the claimlock binary")
	}
	return path
}

// Start starts the stores and two Claimlock servers.
func Start(t T, config Config) *Deployment {
	binary := cmp.Or(config.Binary, Binary(t))
	d := StartStores(t, config)
	for range servers {
		d.AddServer(binary)
	}
	Await(t, "the topology to converge", d.converged)
	return d
}

// NewDeployment returns a deployment without processes.
func NewDeployment(t T) *Deployment {
	dir, err := os.MkdirTemp("", "claimlock-lab-")
	Must(t, err)
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("logs are in %s", dir)
		} else {
			os.RemoveAll(dir)
		}
	})
	return &Deployment{Dir: dir, t: t}
}

// StartStores starts Redis and, if configured, the ledger.
func StartStores(t T, config Config) *Deployment {
	d := NewDeployment(t)
	if d.Config = config; config.ACL {
		d.acl = documentedACL(t, config.Kind)
	}
	d.Topology = topologies[config.Kind](d)
	if config.Aliases {
		for _, n := range d.seeds {
			d.aliases = append(d.aliases, newProxy(d.t, n.Port))
		}
		d.RestoreAliases()
	}
	if config.Ledger {
		d.Postgres = d.startPostgres()
	}
	d.Heal()
	return d
}

// documentedACL returns the user that `claimlock doctor --acl` prints. Its password is the placeholder.
func documentedACL(t T, kind string) string {
	scheme := map[bool]string{true: "redis+cluster://", false: "redis://"}[kind == "cluster"]
	cmd := exec.Command(Binary(t), "doctor", "--acl", "--redis-url", scheme+address(freePort(t)))
	cmd.Env = Environ()
	output, err := cmd.Output()
	Must(t, err)
	return strings.TrimPrefix(string(output), "ACL SETUSER ")
}

// redisURL returns the flags for a Redis URL, with the user if there is one.
func (d *Deployment) redisURL(scheme, rest string) []string {
	if d.ACL {
		rest = "claimlock:PASSWORD@" + rest
	}
	return []string{"--redis-url", scheme + "://" + rest}
}

func (d *Deployment) addShard() *Shard {
	s := &Shard{Primary: d.newDataNode()}
	for range d.Replicas {
		s.Replicas = append(s.Replicas, d.newDataNode())
	}
	d.Shards = append(d.Shards, s)
	return s
}

// Heal ends all partitions, resumes or restarts every process, and waits until the deployment is healthy.
func (d *Deployment) Heal() {
	for _, n := range d.nodes {
		for _, p := range n.proxies {
			p.blocked.Clear()
		}
		if n.cmd != nil {
			n.Resume()
		}
	}
	for _, s := range d.Servers {
		if s.cmd == nil {
			s.start()
		}
		s.Resume()
	}
	d.repair()
	if d.Ledger {
		d.Postgres.Repair()
	}
	for _, s := range d.Shards {
		Await(d.t, "the replicas to synchronize", s.synchronized)
	}
	Await(d.t, "the topology to converge", d.converged)
	for _, s := range d.Servers {
		s.awaitReady()
	}
}

// Server is a Claimlock server.
type Server struct {
	*process
	GRPC, HTTP string
}

func serverName(index int) string { return fmt.Sprint("claimlock-", index) }

func (d *Deployment) AddServer(binary string, flags ...string) *Server {
	s := &Server{GRPC: address(freePort(d.t)), HTTP: address(freePort(d.t))}
	args := []string{binary, "serve", "--grpc-addr", s.GRPC, "--http-addr", s.HTTP}
	if d.Redlock != "" {
		args = []string{"node", d.Redlock, "--http-addr", s.HTTP}
	}
	if d.Ledger {
		args = append(args, "--ledger-url", d.Postgres.url)
	}
	if d.Acks > 0 {
		args = append(args, "--redis-replica-acks", fmt.Sprint(d.Acks))
	}
	s.process = d.newProcess(serverName(len(d.Servers)), slices.Concat(args, d.serverFlags(), d.Flags, flags)...)
	d.Servers = append(d.Servers, s)
	s.Start()
	return s
}

// Drain shuts the server down gracefully.
func (s *Server) Drain() { s.stop(syscall.SIGTERM) }

// Replace drains the server, and starts another binary with the same flags.
func (s *Server) Replace(binary string) {
	s.Drain()
	s.args[0] = binary
	s.Start()
}

func (s *Server) Start(flags ...string) {
	s.start(flags...)
	s.awaitReady()
}

// RestartServers calls meanwhile while all servers are stopped. It does not wait until they are ready.
func (d *Deployment) RestartServers(meanwhile func()) {
	for _, s := range d.Servers {
		s.Kill()
	}
	meanwhile()
	for _, s := range d.Servers {
		s.start()
	}
}

func (s *Server) awaitReady() {
	Await(s.t, s.dir+" to be ready", func() bool {
		body, ok := get("http://" + s.HTTP + "/readyz")
		s.saw("/readyz", body, nil)
		return ok
	})
}

func get(url string) (body string, ok bool) {
	client := http.Client{Timeout: Timeout}
	response, err := client.Get(url)
	if err != nil {
		return "", false
	}
	defer response.Body.Close()
	data, err := io.ReadAll(response.Body)
	return string(data), err == nil && response.StatusCode == http.StatusOK
}
