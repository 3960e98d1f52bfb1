package robustness

import (
	"context"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/claimlock/claimlock/tests/robustness/history"
	"github.com/claimlock/claimlock/tests/robustness/lab"
)

// Transports. An operation without one uses unary.
const (
	unary          = "unary"
	sharedPipeline = "shared-pipeline" // one stream for all clients; an ending applies to the call
	ownPipeline    = "own-pipeline"    // a stream for one call; an ending applies to the stream
	http1          = "http1"
	http2          = "http2"
	keepAlive      = history.KeepAlive
)

// Endings by the client. Those by the server, drain and rotation, are faults.
const (
	cancelled  = "cancel"     // while the call is in flight
	deadline   = "deadline"   // the same, and the server knows when
	halfClose  = "half-close" // after the request; the client still reads the response
	disconnect = "disconnect" // closes the connection as soon as the response has arrived
)

// endings lists the ways in which a client can end a call on each transport, other than normally.
var endings = map[string][]string{
	unary:          {cancelled, deadline, disconnect},
	sharedPipeline: {cancelled, deadline},
	ownPipeline:    {cancelled, deadline, halfClose, disconnect},
	http1:          {cancelled, deadline, halfClose, disconnect},
	http2:          {cancelled, deadline, disconnect},
	keepAlive:      {cancelled, deadline, halfClose, disconnect},
}

var (
	clientTransports   = []string{unary, sharedPipeline, ownPipeline, http1, http2}
	operatorTransports = []string{unary, http1, http2}
)

func disabled(transport string) bool {
	return *noPipeline && (transport == sharedPipeline || transport == ownPipeline)
}

// connections are a client's connections to one server. Each is opened on first use.
type connections struct {
	grpc     *grpc.ClientConn
	pipeline *pipeline
	http     map[string]jsonCaller
}

func (r *recorder) connect(s *lab.Server) *connections {
	conn, err := grpc.NewClient("passthrough:///"+s.GRPC, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithNoProxy(),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{BaseDelay: retryDelay, MaxDelay: retryDelay}, MinConnectTimeout: lab.Timeout,
		}))
	lab.Must(r.t, err)
	return &connections{conn, &pipeline{conn: conn}, map[string]jsonCaller{
		http1: newJSONCaller(s.GRPC, http1), http2: newJSONCaller(s.GRPC, http2),
	}}
}

func (c *connections) close() {
	c.grpc.Close()
	for _, caller := range c.http {
		caller.transport.CloseIdleConnections()
	}
}

// sendOnPath makes one attempt on op's transport. Only the first attempt has op's ending.
func (r *recorder) sendOnPath(ctx context.Context, server int, op *history.Operation) error {
	ending, c := op.Ending, r.connections[server]
	if op.Retries > 0 {
		ending = ""
	}
	// Scaled so that an interruption hits every stage of a call on a machine of any speed.
	delay := time.Duration(rand.Float64() * 1.5 * float64(r.latency.Load()))
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	switch {
	case ending == cancelled:
		time.AfterFunc(delay, cancel)
	case ending == deadline:
		ctx, cancel = context.WithTimeout(ctx, delay)
		defer cancel()
	case ending == disconnect, ending == halfClose && op.Transport == http1:
		c = r.connect(r.Servers[server])
		defer c.close()
	}

	var conn grpc.ClientConnInterface = c.grpc
	switch op.Transport {
	case keepAlive:
		return r.sendOnStream(ctx, c.grpc, op, ending)
	case sharedPipeline:
		conn = invoker(c.pipeline.invoke)
	case ownPipeline:
		conn = singleCallPipeline(c.grpc, ending == halfClose)
	case http1, http2:
		conn = invoker(c.http[op.Transport].invoke)
		if ending == halfClose {
			ctx = withHalfClose(ctx, delay)
		}
	}
	if op.ByOperator() {
		return sendAsOperator(ctx, conn, op)
	}
	return send(ctx, conn, op, r.now(), r.Padding)
}
