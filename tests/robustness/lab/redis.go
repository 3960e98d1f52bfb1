package lab

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/gomodule/redigo/redis"
)

// RedisVersion describes the redis-server on PATH, for example "Redis 7.0.15".
func RedisVersion() string {
	output, _ := exec.Command("redis-server", "--version").Output()
	version, _, _ := strings.Cut(string(output), " sha=")
	return strings.Replace(version, "server v=", "", 1)
}

// Node is a Redis or Sentinel process. It has no persistence, so Start starts it empty.
type Node struct {
	*process
	// Port is the announced port, which belongs to Proxy unless the deployment is direct.
	Port  int
	Proxy *Proxy
	// ClockOffset is the offset from real time that was last set.
	ClockOffset time.Duration

	directPort int
	source     string
	proxies    []*Proxy
}

func (d *Deployment) newNode(kind string, args ...string) *Node {
	n := &Node{directPort: freePort(d.t), source: host}
	n.Port = n.directPort
	if !d.Direct {
		n.source = fmt.Sprint("127.0.0.", 2+len(d.nodes))
	}
	n.process = d.newProcess(fmt.Sprint(kind, "-", n.directPort), append([]string{"redis-server"}, args...)...)
	n.flags("--bind %s --port %d --bind-source-addr %s --protected-mode no", host, n.directPort, n.source)
	d.nodes = append(d.nodes, n)
	return n
}

func (d *Deployment) newDataNode() *Node {
	n := d.newNode("redis", "--save", "")
	if n.Port = d.expose(n, n.directPort); !d.Direct {
		n.Proxy = n.proxies[0]
	}
	n.flags("--replica-announce-port %d --repl-ping-replica-period 1", n.Port)
	n.flags("--repl-diskless-sync-delay 0 --repl-diskless-load swapdb")
	if d.ACL {
		n.flags("--user %s", d.acl)
	}
	if d.FakeClocks {
		n.useFakeClock()
	}
	return n
}

// expose returns the port to announce for one that the node listens on.
func (d *Deployment) expose(n *Node, port int) int {
	if d.Direct {
		return port
	}
	p := newProxy(d.t, port)
	n.proxies = append(n.proxies, p)
	return p.port
}

func (n *Node) flags(format string, args ...any) {
	n.args = append(n.args, strings.Fields(fmt.Sprintf(format, args...))...)
}

func (n *Node) Start(flags ...string) {
	os.Remove(filepath.Join(n.dir, "dump.rdb"))
	n.Restore(flags...)
}

// Restore starts the node with the data of its last SAVE.
func (n *Node) Restore(flags ...string) {
	n.start(flags...)
	Await(n.t, n.dir+" to start", func() bool { return len(n.Info("server")) > 0 })
	for _, p := range n.proxies {
		p.listen(n.t)
	}
}

// Kill also discards the data that a partition has delayed.
func (n *Node) Kill() {
	n.process.Kill()
	for _, p := range n.proxies {
		p.close()
	}
}

// Shutdown stops the node gracefully, with a snapshot for Restore.
func (n *Node) Shutdown() {
	n.Do("CONFIG", "SET", "save", "3600 1")
	n.stop(syscall.SIGTERM)
	n.Kill() // closes the proxies
}

// try sends a command, bypassing the proxy. It reconnects each time because Sentinel disconnects clients.
func (n *Node) try(command string, args ...any) (reply any, err error) {
	defer func() { n.saw(command, reply, err) }()
	conn, err := redis.Dial("tcp", address(n.directPort), redis.DialReadTimeout(Timeout))
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return conn.Do(command, args...)
}

// Do sends a command that must succeed. It waits for a node that is loading its data, as during a full synchronization.
func (n *Node) Do(command string, args ...any) (reply any) {
	var err error
	Await(n.t, n.dir+" to load its data", func() bool {
		reply, err = n.try(command, args...)
		return err == nil || !strings.HasPrefix(err.Error(), "LOADING ")
	})
	if err != nil {
		n.t.Fatalf("%s %v on %s: %v", command, args, n.dir, err)
	}
	return reply
}

// Info returns the fields of an INFO section, or none if the node is unreachable.
func (n *Node) Info(section string) map[string]string {
	text, _ := redis.String(n.try("INFO", section))
	fields := map[string]string{}
	for line := range strings.Lines(text) {
		if name, value, ok := strings.Cut(strings.TrimSpace(line), ":"); ok {
			fields[name] = value
		}
	}
	return fields
}

// Number returns a numeric INFO field.
func (n *Node) Number(section, field string) (value float64) {
	_, err := fmt.Sscan(n.Info(section)[field], &value)
	Must(n.t, err)
	return value
}

func (n *Node) useFakeClock() {
	libraries, _ := filepath.Glob("/usr/lib/*/faketime/libfaketimeMT.so.1")
	if len(libraries) == 0 {
		n.t.Fatalf("libfaketime not found; run scripts/install-needs.sh faketime")
	}
	// Preloading libc disables jemalloc, which reads the clock before libfaketime is initialized.
	n.env = []string{
		"LD_PRELOAD=" + libraries[0] + " libc.so.6", "FAKETIME_TIMESTAMP_FILE=" + filepath.Join(n.dir, "clock"),
		"FAKETIME_CACHE_DURATION=1", "FAKETIME_DONT_FAKE_MONOTONIC=1", "DONT_FAKE_MONOTONIC=1",
	}
	n.writeClock(0)
}

func (n *Node) writeClock(offset time.Duration) {
	path := filepath.Join(n.dir, "clock")
	Must(n.t, os.WriteFile(path+".next", fmt.Appendf(nil, "%+.0f\n", offset.Seconds()), 0o600))
	Must(n.t, os.Rename(path+".next", path))
}

// SetClock sets the node's offset from real time, in whole seconds. It requires Config.FakeClocks.
func (n *Node) SetClock(offset time.Duration) {
	n.StartClockStep(offset)
	n.AwaitClockStep()
}

// StartClockStep is SetClock without waiting for the step, which takes up to two seconds.
func (n *Node) StartClockStep(offset time.Duration) {
	n.ClockOffset = offset
	n.writeClock(offset)
}

func (n *Node) AwaitClockStep() {
	Await(n.t, "the clock to step", func() bool {
		now := time.UnixMicro(int64(n.Number("server", "server_time_usec")))
		return (time.Until(now) - n.ClockOffset).Abs() < time.Second/2
	})
}
