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
	// All requests for a key agree on these.
	MarkUncertain bool
	MaxHolders    int // of a lock in shared mode; 0 means no limit
}

type Action string

const (
	Acquire  Action = "acquire" // Claim or AcquireLock
	Renew    Action = "renew"
	Release  Action = "release"  // Abandon or ReleaseLock
	Complete Action = "complete" // stores the token as the response
	GiveUp   Action = "give up"  // Abandon with effect UNKNOWN
	// Close is not a request. From its Call on, a stream that renewed the grant with end_on_close may have ended.
	Close Action = "close"

	// An operator's action has the Token and Fence of the grant that it applies to.
	Resolve Action = "resolve" // completes a claim with OperatorResponse
	Forget  Action = "forget"
	Erase   Action = "erase"
	Force   Action = "force" // ForceReleaseLock
)

type Outcome string

const (
	OK        Outcome = "ok"
	Held      Outcome = "held" // or in_flight
	Replay    Outcome = "replay"
	Lost      Outcome = "lost"
	Uncertain Outcome = "uncertain"
	// Refused means that an operator's action changed nothing.
	Refused Outcome = "refused"
	// Unknown means that an operator's action failed. It is not idempotent, so it is not retried, and it may take
	// effect at any later time. No other request has this outcome.
	Unknown Outcome = "unknown"
)

// Forced is the reason for Lost after a forced release.
const Forced = "LOSS_REASON_FORCED"

// KeepAlive is the transport of a streamed renewal.
const KeepAlive = "keep-alive"

// Operation is a request together with its retries, which continue until one has an outcome. Times are monotonic
// and relative to the start of the history.
type Operation struct {
	Client      int
	Key         Key
	Action      Action
	Token       string // also sent as the holder's name
	Lease, Wait time.Duration
	Shared      bool
	EndOnClose  bool
	// How a request was sent, and how the client ended its first attempt. The model distinguishes only KeepAlive.
	Transport, Ending string

	Call, Return time.Duration // the start of the first attempt and the end of the last
	Retries      int
	Outcome      Outcome
	Fence        int64
	Waited       time.Duration
	Expiry       time.Duration // the start of the last attempt + waited + lease_left
	Other        string        // the holders if Held or Uncertain, the response if Replay, the reason if Lost
}

func (o Operation) String() string {
	return fmt.Sprintf("%.4f–%.4f %s %s: %s %s (fence %d, expiry %.4f, wait %s, shared %t, retries %d) %s %s", o.Call.Seconds(),
		o.Return.Seconds(), o.Action, o.Token, o.Outcome, o.Other, o.Fence, o.Expiry.Seconds(), o.Wait, o.Shared, o.Retries,
		o.Transport, o.Ending)
}

// Then returns a request with the same client, key and token.
func (o Operation) Then(action Action) Operation {
	return Operation{Client: o.Client, Key: o.Key, Action: action, Token: o.Token}
}

func (o Operation) ByOperator() bool {
	return o.Action == Resolve || o.Action == Forget || o.Action == Erase || o.Action == Force
}

func (o Operation) OperatorResponse() string { return "resolved-" + o.Token }

func (o Operation) Granted() bool { return o.Action == Acquire && o.Outcome == OK }
