package claimlockgocron

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"time"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

// maxStarts is the capacity of gocron's queues.
const maxStarts = 1000

// A history lists a job's latest runs on all schedulers. It is the checkpoint of a claim that is never completed,
// so only one scheduler has it open at a time.
type history struct {
	claim  *claimlock.Claim
	starts []int64 // Unix milliseconds, strictly increasing.
}

func openHistory(ctx context.Context, client *claimlock.Client, job string) (*history, error) {
	// The wait outlasts the lease of a scheduler that has crashed.
	claim, _, err := client.Begin(ctx, claimlock.Request{
		Scope: "gocron", Key: fmt.Sprintf("runs:%x", sha256.Sum256([]byte(job))), Lease: 5 * time.Second, Wait: 10 * time.Second,
	})
	if claim == nil {
		return nil, cmp.Or(err, claimlock.ErrResponseGone)
	}
	h := &history{claim: claim}
	_ = json.Unmarshal(claim.Checkpoint, &h.starts) // Empty before the first run.
	return h, nil
}

func (h *history) add(ctx context.Context) (start int64, err error) {
	start = time.Now().UnixMilli()
	if n := len(h.starts); n > 0 {
		start = max(start, h.starts[n-1]+1)
	}
	checkpoint, _ := json.Marshal(append(h.starts[max(0, len(h.starts)-maxStarts):], start))
	return start, h.claim.SaveCheckpoint(ctx, checkpoint)
}

func (h *history) close(ctx context.Context) {
	_ = h.claim.Abandon(ctx, claimlock.AbandonOptions{NoEffect: true, KeepCheckpoint: true})
}
