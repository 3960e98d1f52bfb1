// Package history checks recorded claim and lock operations for linearizability.
package history

import (
	"fmt"
	"time"
)

// Key names a claim or a lock.
type Key struct {
	Lock bool
	Name string
}

type Action string

const (
	Acquire  Action = "acquire" // Claim or AcquireLock
	Renew    Action = "renew"
	Release  Action = "release"  // Abandon or ReleaseLock
	Complete Action = "complete" // stores the token as the response
)

type Outcome string

const (
	OK     Outcome = "ok"
	Held   Outcome = "held" // or in_flight
	Replay Outcome = "replay"
	Lost   Outcome = "lost"
)

// Operation is a request together with its retries, which continue until one has an outcome. Times are monotonic
// and relative to the start of the history.
type Operation struct {
	Client      int
	Key         Key
	Action      Action
	Token       string // also sent as the holder's name
	Lease, Wait time.Duration
	OnStream    bool // renews with KeepAlive

	Call, Return time.Duration // the start of the first attempt and the end of the last
	Retries      int
	Outcome      Outcome
	Fence        int64
	Waited       time.Duration
	Expiry       time.Duration // the start of the last attempt + waited + lease_left
	Other        string        // the holder if Held, the response if Replay, the reason if Lost
}

func (o Operation) String() string {
	return fmt.Sprintf("%.4f–%.4f %s %s: %s %s (fence %d, expiry %.4f, wait %s, retries %d)", o.Call.Seconds(),
		o.Return.Seconds(), o.Action, o.Token, o.Outcome, o.Other, o.Fence, o.Expiry.Seconds(), o.Wait, o.Retries)
}

func (o Operation) Granted() bool { return o.Action == Acquire && o.Outcome == OK }
