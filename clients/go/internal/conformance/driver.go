package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	claimlock "github.com/claimlock/claimlock/clients/go"
	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
)

// A handle is a claim or lock that later commands refer to.
type handle struct {
	ctx   context.Context
	claim *claimlock.Claim
	lock  *claimlock.Lock
	end   chan command // Receives finish or fail.

	group  *claimlock.LockGroup
	linger *atomic.Bool
}

type driver struct {
	client           *claimlock.Client
	handles, cancels sync.Map
	closing          atomic.Bool

	mu  sync.Mutex
	out *json.Encoder
}

func runDriver(client *claimlock.Client) error {
	d := &driver{client: client, out: json.NewEncoder(os.Stdout)}
	for in := json.NewDecoder(os.Stdin); ; {
		var cmd command
		err := in.Decode(&cmd)
		if err != nil && err != io.EOF {
			return err
		}
		if err == io.EOF || cmd.Do == "close" {
			d.closing.Store(true)
			if err := client.Close(); err != nil {
				log.Print(err)
			}
			if err == nil {
				d.write(object{"id": cmd.ID, "ok": object{}})
			}
			return nil
		}
		ctx, cancel := context.WithCancel(context.Background())
		d.cancels.Store(cmd.ID, cancel)
		go func() {
			result, err := d.run(ctx, cmd)
			d.write(reply(cmd.ID, result, err))
		}()
	}
}

func (d *driver) write(line object) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.out.Encode(line); err != nil {
		log.Fatal(err)
	}
}

func (d *driver) run(ctx context.Context, cmd command) (any, error) {
	switch cmd.Do {
	case "begin":
		claim, replay, err := d.client.Begin(ctx, cmd.request())
		if claim != nil {
			d.handles.Store(cmd.As, handle{ctx: claim.Context(), claim: claim})
			return describe(claim, object{"outcome": "claimed"}), nil
		}
		if err == claimlock.ErrResponseGone {
			err = nil
		}
		return object{"outcome": "replay", "response": fromResponse(replay)}, err
	case "idempotent":
		return d.idempotent(ctx, cmd)
	case "replayValue":
		work := func(context.Context, *claimlock.Claim) (object, error) { return nil, kindError("WORK") }
		value, _, err := claimlock.Do(ctx, d.client, cmd.request(), work)
		return object{"value": value}, err
	case "tryLock", "lock", "adopt":
		lock, err := d.lock(ctx, cmd)
		if err != nil {
			return nil, err
		}
		d.handles.Store(cmd.As, handle{ctx: lock.Context(), lock: lock})
		return object{"outcome": "acquired", "token": lock.Token, "fencingToken": strconv.FormatInt(lock.FencingToken, 10)}, nil
	case "withLock":
		return d.withLock(ctx, cmd)
	case "lockAll":
		return d.lockAll(ctx, cmd)
	case "lead":
		return object{"outcome": "done"}, d.lead(ctx, cmd)
	case "leader":
		leader, err := d.client.Leader(ctx, cmd.Resource)
		return object{"leader": fromLeader(leader)}, err
	case "observe":
		for leader, err := range d.client.Observe(ctx, cmd.Resource, claimlock.ObserveOptions{OnError: d.onError(cmd)}) {
			if err != nil {
				return nil, err
			}
			d.write(object{"event": "leader", "of": cmd.As, "leader": fromLeader(leader)})
		}
	case "call":
		return d.call(ctx, cmd)
	case "cancel":
		if cancel, ok := d.cancels.Load(cmd.Call); ok {
			cancel.(context.CancelFunc)()
		}
		return object{}, nil
	case "complete", "abandon", "checkpoint", "downstreamKey", "renew", "handOver", "release", "lost", "finish", "fail", "linger":
		if h, ok := d.handles.Load(cmd.Of); ok {
			return h.(handle).run(ctx, cmd)
		}
		return nil, kindError("INVALID")
	}
	return nil, kindError("UNSUPPORTED")
}

func (d *driver) lock(ctx context.Context, cmd command) (*claimlock.Lock, error) {
	switch cmd.Do {
	case "adopt":
		options := claimlock.AdoptOptions{Holder: cmd.Holder, Lease: cmd.LeaseMs.duration(), Renew: cmd.Renew != nil && *cmd.Renew}
		return d.client.AdoptLockWith(ctx, cmd.Ticket, options)
	case "tryLock":
		return d.client.TryLock(ctx, cmd.Resource, cmd.lockOptions())
	}
	return d.client.Lock(ctx, cmd.Resource, cmd.lockOptions())
}

func (h handle) run(ctx context.Context, cmd command) (any, error) {
	switch {
	case cmd.Do == "lost":
		start := time.Now()
		<-h.ctx.Done()
		loss, ok := errors.AsType[*claimlock.LeaseLostError](context.Cause(h.ctx))
		if !ok {
			return nil, h.ctx.Err()
		}
		return object{"reason": loss.Reason, "afterMs": time.Since(start).Milliseconds()}, nil
	case (cmd.Do == "finish" || cmd.Do == "fail") && h.end != nil:
		h.end <- cmd
		return object{}, nil
	case cmd.Do == "renew" && h.lock != nil:
		left, err := h.lock.Renew(ctx, cmd.LeaseMs.duration())
		return object{"outcome": "renewed", "leaseLeftMs": left.Milliseconds()}, err
	case cmd.Do == "renew" && h.group != nil:
		return object{"outcome": "renewed"}, h.group.Renew(ctx, cmd.LeaseMs.duration())
	case cmd.Do == "handOver" && h.lock != nil:
		ticket, err := h.lock.HandOver()
		return object{"ticket": ticket}, err
	case cmd.Do == "release" && h.lock != nil:
		freeIn, err := h.lock.Release(ctx)
		return object{"outcome": "released", "freeInMs": freeIn.Milliseconds()}, err
	case cmd.Do == "release" && h.group != nil:
		err := h.group.Release(ctx)
		if loss, ok := errors.AsType[*claimlock.LeaseLostError](err); ok {
			err = loss
		}
		return object{"outcome": "released"}, err
	case cmd.Do == "linger" && h.linger != nil:
		h.linger.Store(true)
		return object{}, nil
	case h.claim == nil:
	case cmd.Do == "complete":
		options := claimlock.CompleteOptions{Retention: cmd.RetentionMs.duration(), ResponseRetention: cmd.ResponseRetentionMs.duration()}
		return object{"outcome": "completed"}, h.claim.Complete(ctx, cmd.Response.stored(), options)
	case cmd.Do == "abandon":
		options := claimlock.AbandonOptions{NoEffect: cmd.Effect == "NONE", KeepCheckpoint: cmd.KeepCheckpoint, Reason: cmd.Reason}
		return object{"outcome": "abandoned"}, h.claim.Abandon(ctx, options)
	case cmd.Do == "checkpoint":
		return object{"outcome": "saved"}, h.claim.SaveCheckpoint(ctx, cmd.Data)
	case cmd.Do == "downstreamKey":
		return downstreamKey(h.claim, cmd.Name)
	}
	return nil, kindError("INVALID")
}

func downstreamKey(claim *claimlock.Claim, name string) (_ any, err error) {
	defer func() { err, _ = recover().(error) }()
	return object{"key": claim.DownstreamKey(name)}, nil
}

// work blocks until finish, fail or cancel. It continues after a loss, so that cases can check what happens then.
func (d *driver) work(ctx context.Context, name string, h handle, event object) (*claimlock.Response, error) {
	h.end = make(chan command, 1)
	d.handles.Store(name, h)
	event["event"], event["of"] = "working", name
	d.write(event)
	select {
	case <-ctx.Done():
		return nil, ctx.Err()
	case cmd := <-h.end:
		if cmd.Do == "finish" {
			return cmd.Response.stored(), nil
		}
		if cmd.Effect == "NONE" {
			h.claim.SetNoEffect()
		}
		return nil, kindError("WORK")
	}
}

func (d *driver) idempotent(ctx context.Context, cmd command) (any, error) {
	result, replayed, err := claimlock.Do(ctx, d.client, cmd.request(),
		func(workCtx context.Context, claim *claimlock.Claim) (*claimlock.Response, error) {
			ctx, stop := context.WithCancel(ctx)
			defer stop()
			context.AfterFunc(workCtx, func() {
				if d.closing.Load() {
					stop()
				}
			})
			return d.work(ctx, cmd.As, handle{ctx: workCtx, claim: claim}, describe(claim, object{}))
		})
	if err == claimlock.ErrResponseGone {
		replayed, err = true, nil
	}
	if errors.Is(err, claimlock.ErrNotStored) {
		if loss, ok := errors.AsType[*claimlock.LeaseLostError](err); ok {
			return object{"outcome": "lost_after_work", "reason": loss.Reason}, nil
		}
		err = errors.Join(kindError("NOT_STORED"), err)
	}
	return object{"outcome": "done", "replayed": replayed, "response": fromResponse(result)}, err
}

func (d *driver) withLock(ctx context.Context, cmd command) (any, error) {
	options := cmd.lockOptions()
	options.Wait = cmp.Or(options.Wait, claimlock.NoWait) // The cases expect HELD without waitMs.
	err := d.client.WithLock(ctx, cmd.Resource, options, func(workCtx context.Context, lock *claimlock.Lock) error {
		event := object{"fencingToken": strconv.FormatInt(lock.FencingToken, 10)}
		_, err := d.work(workCtx, cmd.As, handle{ctx: workCtx, lock: lock}, event)
		return err
	})
	switch {
	case errors.Is(err, claimlock.ErrLockHeld):
		err = fmt.Errorf("%w: %w", kindError("HELD"), err)
	case errors.Is(err, claimlock.ErrLeaseLost):
		err = errors.Join(kindError("LOST"), err)
	}
	return object{"outcome": "done"}, err
}

func (d *driver) call(ctx context.Context, cmd command) (any, error) {
	service := pb.File_claimlock_v1_coordination_proto.Services().ByName("CoordinationService")
	method := service.Methods().ByName(protoreflect.Name(cmd.Method))
	if method == nil {
		return nil, kindError("INVALID")
	}
	input, _ := protoregistry.GlobalTypes.FindMessageByName(method.Input().FullName())
	output, _ := protoregistry.GlobalTypes.FindMessageByName(method.Output().FullName())
	request, response := input.New().Interface(), output.New().Interface()
	if err := protojson.Unmarshal(cmd.Request, request); err != nil {
		return nil, errors.Join(kindError("INVALID"), err)
	}
	if cmd.TimeoutMs > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, cmd.TimeoutMs.duration())
		defer cancel()
	}
	err := d.client.Invoke(ctx, "/"+string(service.FullName())+"/"+cmd.Method, request, response)
	return protoJSON(response), err
}
