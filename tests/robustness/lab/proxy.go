package lab

import (
	"bytes"
	"context"
	"net"
	"regexp"
	"sync"
	"sync/atomic"
	"time"
)

// Proxy forwards TCP connections and injects network faults. It identifies a peer by its source address: each
// Redis process connects from its own loopback address, and the Claimlock servers from 127.0.0.1. On a quorum,
// the Redis user name distinguishes the servers.
type Proxy struct {
	// DropReplies is the number of script replies still to be discarded, each by closing its connection.
	DropReplies atomic.Int32

	port          int
	target        atomic.Int32 // a change affects only new connections
	blocked       sync.Map     // source addresses and user names
	replacements  sync.Map
	foreignTarget atomic.Int32 // overrides target for the Claimlock servers
	misrouted     atomic.Int64
	reportsOldIP  atomic.Bool
	oldIPReports  atomic.Int64
	close         func()
	listening     bool
}

var serverUser = regexp.MustCompile(`claimlock-\d+`)

func newProxy(t T, target int) *Proxy {
	p := &Proxy{port: freePort(t)}
	p.target.Store(int32(target))
	return p
}

// Replace rewrites the bytes of requests.
func (p *Proxy) Replace(from, to string) { p.replacements.Store(from, to) }

func (p *Proxy) listen(t T) {
	forkLock.Lock() // A starting child may still have the previous listener.
	listener, err := net.Listen("tcp", address(p.port))
	forkLock.Unlock()
	Must(t, err)
	ctx, cancel := context.WithCancel(context.Background())
	p.listening = true
	p.close = func() {
		p.listening = false
		cancel()
		listener.Close()
	}
	t.Cleanup(p.close)
	go func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			go p.serve(ctx, client)
		}
	}()
}

// redirect closes all connections and listens again for another target.
func (p *Proxy) redirect(t T, target int) {
	if p.listening {
		p.close()
	}
	p.target.Store(int32(target))
	p.listen(t)
}

func (p *Proxy) serve(ctx context.Context, client net.Conn) {
	defer client.Close()
	source, target := client.RemoteAddr().(*net.TCPAddr).IP.String(), p.target.Load()
	if foreign := p.foreignTarget.Load(); foreign != 0 && source == host {
		target = foreign
		p.misrouted.Add(1)
	}
	server, err := net.Dial("tcp", address(int(target)))
	if err != nil {
		return
	}
	defer server.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var scriptSent atomic.Bool
	var user atomic.Value // from the first request
	forward := func(from, to net.Conn) {
		defer cancel()
		buffer := make([]byte, 32<<10)
		for {
			n, err := from.Read(buffer)
			if from == client && user.Load() == nil {
				user.Store(string(serverUser.Find(buffer[:n])))
			}
			if !p.awaitLink(ctx, source) || !p.awaitLink(ctx, user.Load()) || err != nil {
				return
			}
			data := buffer[:n]
			if from == client {
				scriptSent.Store(bytes.Contains(data, []byte("EVALSHA")) || bytes.Contains(data, []byte("evalsha")))
				for from, to := range p.replacements.Range {
					data = bytes.ReplaceAll(data, []byte(from.(string)), []byte(to.(string)))
				}
			} else if scriptSent.Load() && p.DropReplies.Add(-1) >= 0 {
				return
			} else if p.reportsOldIP.Load() {
				data = p.withOldIP(data)
			}
			if _, err := to.Write(data); err != nil {
				return
			}
		}
	}
	go forward(client, server)
	go forward(server, client)
	<-ctx.Done()
}

// awaitLink delays data during a partition, as TCP retransmission does. It reports whether the connection is open.
func (p *Proxy) awaitLink(ctx context.Context, source any) bool {
	for ; ctx.Err() == nil; time.Sleep(10 * time.Millisecond) {
		if _, blocked := p.blocked.Load(source); !blocked {
			return true
		}
	}
	return false
}

// CutReplication partitions the replica from its primary. The Cluster bus stays connected.
func (n *Node) CutReplication(replica *Node) { n.Proxy.blocked.Store(replica.source, true) }

// CutServers partitions the node from the Claimlock servers.
func (n *Node) CutServers() { n.Proxy.blocked.Store(host, true) }

// RejoinServers ends CutServers.
func (n *Node) RejoinServers() { n.Proxy.blocked.Delete(host) }

// CutServer partitions a quorum member from one Claimlock server.
func (n *Node) CutServer(index int) { n.Proxy.blocked.Store(serverName(index), true) }

// Disconnect closes a quorum member's connections and refuses new ones. Unlike a partition, it delivers nothing later.
func (n *Node) Disconnect() { n.Proxy.close() }

// Reconnect ends Disconnect.
func (n *Node) Reconnect() {
	if n.Proxy != nil && !n.Proxy.listening {
		n.Proxy.listen(n.t)
	}
}

// Isolate partitions a node from all other nodes and Sentinels. The Claimlock servers still reach it.
func (d *Deployment) Isolate(n *Node) {
	for _, other := range d.nodes {
		for _, p := range n.proxies {
			p.blocked.Store(other.source, true)
		}
		for _, p := range other.proxies {
			p.blocked.Store(n.source, true)
		}
	}
}
