package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

func (d *driver) lead(ctx context.Context, cmd command) error {
	if cmd.lockOptions().FixedLease {
		return kindError("INVALID") // LeadOptions cannot express it.
	}
	options := claimlock.LeadOptions{
		Holder: cmd.Holder, Lease: cmd.LeaseMs.duration(), LockDelay: cmd.LockDelayMs.Duration, Grace: cmd.GraceMs.duration(), OnError: d.onError(cmd),
	}
	return d.client.Lead(ctx, cmd.Resource, options, func(ctx context.Context, term int64) error {
		h := handle{ctx: ctx, linger: new(atomic.Bool)}
		_, err := d.work(ctx, cmd.As, h, object{"fencingToken": fmt.Sprint(term)})
		if !errors.Is(err, context.Canceled) {
			return err
		}
		d.write(object{"event": "cancelled", "of": cmd.As, "fencingToken": fmt.Sprint(term)})
		if stored, _ := d.handles.Load(cmd.As); h.linger.Load() {
			<-stored.(handle).end
		}
		return nil
	})
}

func (d *driver) onError(cmd command) func(error) {
	return func(err error) {
		event := object{"event": "error", "of": cmd.As, "kind": "LOST"}
		if failure, ok := reply(0, nil, err)["error"].(object); ok {
			event["kind"] = failure["kind"]
		}
		d.write(event)
	}
}

func fromLeader(leader *claimlock.Leader) object {
	if leader == nil {
		return nil
	}
	return object{"holder": leader.Holder, "fencingToken": fmt.Sprint(leader.FencingToken)}
}

func (d *driver) lockAll(ctx context.Context, cmd command) (any, error) {
	var resources []claimlock.Resource
	for _, r := range cmd.Resources {
		resources = append(resources, claimlock.Resource{Name: r.Resource, Shared: r.Mode == "SHARED", MaxHolders: r.MaxHolders})
	}
	options, tokens := cmd.lockOptions(), object{}
	options.Wait = cmp.Or(options.Wait, claimlock.NoWait)
	group, err := d.client.LockAll(ctx, resources, options)
	if err == nil {
		d.handles.Store(cmd.As, handle{ctx: group.Context(), group: group})
		for name, token := range group.FencingTokens {
			tokens[name] = fmt.Sprint(token)
		}
	}
	return object{"outcome": "acquired", "fencingTokens": tokens}, err
}
