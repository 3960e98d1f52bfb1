package main

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	claimlock "github.com/claimlock/claimlock/clients/go"
	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
)

type object = map[string]any

type millis int64

func (m millis) duration() time.Duration { return time.Duration(m) * time.Millisecond }

// A delay is a lock delay, for which 0 differs from none.
type delay struct{ time.Duration }

func (d *delay) UnmarshalJSON(text []byte) error {
	var value millis
	err := json.Unmarshal(text, &value)
	d.Duration = cmp.Or(value.duration(), claimlock.NoLockDelay)
	return err
}

// A command has the arguments of all commands of the driver protocol.
type command struct {
	ID, Call                                          int64
	Do, As, Of                                        string
	Key, Operation, Resource, Token, Holder           string
	OnLeaseOver, Effect, Reason, Name, Mode, Method   string
	Ticket                                            string
	Renew                                             *bool
	JSON                                              *string
	Body, Fingerprint, Data                           []byte
	LeaseMs, WaitMs, RetentionMs, ResponseRetentionMs millis
	HoldAtLeastMs, TimeoutMs, GraceMs                 millis
	LockDelayMs                                       delay
	MaxHolders                                        int32
	KeepCheckpoint, EndOnClose, Standby               bool
	Response                                          *response
	Resources                                         []command
	Scope, Request                                    json.RawMessage
}

func (c command) request() claimlock.Request {
	policies := map[string]claimlock.Policy{"TAKE_OVER": claimlock.TakeOver, "MARK_UNCERTAIN": claimlock.MarkUncertain}
	request := claimlock.Request{
		Key: c.Key, Operation: c.Operation, Body: c.Body, Fingerprint: c.Fingerprint,
		Token: c.Token, Holder: c.Holder, OnLeaseOver: policies[c.OnLeaseOver],
		Lease: c.LeaseMs.duration(), Retention: c.RetentionMs.duration(), Wait: c.WaitMs.duration(),
	}
	if c.Scope != nil {
		var scope any
		_ = json.Unmarshal(c.Scope, &scope)
		request.Scope = fmt.Sprint(scope) // As an application would format a missing user.
	}
	if c.JSON != nil {
		request.JSON = json.RawMessage(*c.JSON)
	}
	return request
}

func (c command) lockOptions() claimlock.LockOptions {
	return claimlock.LockOptions{
		Token: c.Token, Holder: c.Holder, Shared: c.Mode == "SHARED", MaxHolders: c.MaxHolders, EndOnClose: c.EndOnClose,
		Lease: c.LeaseMs.duration(), Wait: c.WaitMs.duration(),
		HoldAtLeast: c.HoldAtLeastMs.duration(), LockDelay: c.LockDelayMs.Duration,
		FixedLease: c.Renew != nil && !*c.Renew, Standby: c.Standby,
	}
}

type response struct {
	Status  int32       `json:"status"`
	Headers [][2]string `json:"headers"`
	Body    []byte      `json:"body"`
}

func (r *response) stored() *claimlock.Response {
	if r == nil {
		return nil
	}
	stored := &claimlock.Response{Status: r.Status, Body: r.Body}
	for _, header := range r.Headers {
		stored.Headers = append(stored.Headers, &pb.Header{Name: header[0], Value: []byte(header[1])})
	}
	return stored
}

func fromResponse(stored *claimlock.Response) *response {
	if stored == nil {
		return nil
	}
	r := &response{Status: stored.Status, Headers: [][2]string{}, Body: append([]byte{}, stored.Body...)}
	for _, header := range stored.Headers {
		r.Headers = append(r.Headers, [2]string{header.Name, string(header.Value)})
	}
	return r
}

// describe adds a claim's fields to a result or event.
func describe(claim *claimlock.Claim, to object) object {
	to["token"], to["fencingToken"] = claim.Token, strconv.FormatInt(claim.FencingToken, 10)
	to["attempt"], to["takenOver"], to["alreadyHeld"] = claim.Attempt, claim.TakenOver, claim.AlreadyHeld
	to["checkpoint"] = base64.StdEncoding.EncodeToString(claim.Checkpoint)
	return to
}

func protoJSON(message proto.Message) json.RawMessage {
	text, _ := protojson.Marshal(message)
	return text
}

// A kindError is an error kind of the driver protocol.
type kindError string

func (k kindError) Error() string { return string(k) }

var kinds = map[codes.Code]string{
	codes.InvalidArgument: "INVALID", codes.Unauthenticated: "UNAUTHENTICATED", codes.PermissionDenied: "FORBIDDEN",
	codes.ResourceExhausted: "QUOTA", codes.Unavailable: "UNAVAILABLE", codes.DeadlineExceeded: "DEADLINE_EXCEEDED",
	codes.Unimplemented: "UNIMPLEMENTED",
}

func reply(id int64, result any, err error) object {
	if err == nil {
		return object{"id": id, "ok": result}
	}
	failure := object{"kind": "DEFECT", "reason": "", "message": err.Error()}
	if kind, ok := errors.AsType[kindError](err); ok {
		failure["kind"] = kind
	} else if outcome := outcomeOf(err); outcome != nil {
		return object{"id": id, "ok": outcome}
	} else if errors.Is(err, claimlock.ErrUsage) {
		failure["kind"] = "INVALID"
	} else if errors.Is(err, context.Canceled) {
		failure["kind"] = "CANCELLED"
	} else if e, ok := errors.AsType[*claimlock.RPCError](err); ok {
		failure["kind"], failure["reason"] = cmp.Or(kinds[e.Code], "DEFECT"), e.Reason
		if e.Code == codes.Unavailable && !errors.Is(err, claimlock.ErrUnavailable) {
			failure["kind"] = e.Reason
		}
		if e.RetryAfter > 0 {
			failure["retryAfterMs"] = e.RetryAfter.Milliseconds()
		}
	}
	return object{"id": id, "error": failure}
}

// outcomeOf converts the errors that the protocol treats as outcomes.
func outcomeOf(err error) object {
	switch e := err.(type) {
	case *claimlock.InFlightError:
		return object{"outcome": "in_flight", "retryAfterMs": e.RetryAfter.Milliseconds(), "leaseLeftMs": e.LeaseLeft.Milliseconds()}
	case *claimlock.MismatchError:
		return object{"outcome": "mismatch", "operation": e.Operation}
	case *claimlock.LeaseLostError:
		return object{"outcome": "lost", "reason": e.Reason}
	case *claimlock.LockHeldError:
		holders := []json.RawMessage{}
		for _, holder := range e.Holders {
			holders = append(holders, protoJSON(holder))
		}
		return object{"outcome": "held", "resource": e.Resource, "holders": holders, "retryAfterMs": e.RetryAfter.Milliseconds()}
	}
	if errors.Is(err, claimlock.ErrUncertain) {
		return object{"outcome": "uncertain"}
	}
	return nil
}
