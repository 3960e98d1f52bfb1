package lab

import "time"

// managed imitates a provider's primary endpoint. As with a DNS change, a failover redirects new connections and
// leaves existing ones on the old primary. A direct deployment has no endpoint, and is plain standalone Redis.
type managed struct {
	d        *Deployment
	shard    *Shard
	endpoint *Proxy
	port     int
}

func startManaged(d *Deployment) Topology {
	s := d.addShard()
	s.startStopped()
	if d.Direct {
		return &managed{d: d, shard: s, port: s.Primary.Port}
	}
	endpoint := newProxy(d.t, s.Primary.Port)
	endpoint.listen(d.t)
	return &managed{d, s, endpoint, endpoint.port}
}

func (m *managed) serverFlags() []string {
	return m.d.redisURL("redis", address(m.port))
}

// Failover promotes the first replica, even if another has more data.
func (m *managed) Failover(s *Shard, planned bool) time.Time {
	s.Replicas[0].Do("REPLICAOF", "NO", "ONE")
	promoted := s.awaitPromotion()
	m.endpoint.target.Store(int32(s.Primary.Port))
	for i, n := range s.Replicas {
		if isOldPrimary := i == 0; planned || !isOldPrimary {
			n.Do("REPLICAOF", host, s.Primary.Port)
		}
	}
	return promoted
}

func (m *managed) repair() {
	m.shard.startStopped()
	for _, n := range m.shard.Replicas {
		n.Do("REPLICAOF", host, m.shard.Primary.Port)
	}
}

func (m *managed) converged() bool { return true }
