package claimlock

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/http"
	"slices"
	"strconv"

	"github.com/claimlock/claimlock/clients/go/internal/adapter"
	"github.com/claimlock/claimlock/clients/go/internal/httpmsg"
	"github.com/claimlock/claimlock/clients/go/internal/jsonvalue"
)

// execute runs the handler, and completes or abandons the claim before the client can see the whole response.
func (e *exchange) execute(next http.Handler) {
	claim, ctx := e.claim, context.WithoutCancel(e.r.Context())
	defer claim.abandonUnlessFinished(ctx, "the handler did not return")
	if err := claim.checkBeforeWork(); err != nil {
		e.fail(problemUnavailable, err)
		return
	}
	e.report("claimed", nil)
	defer claim.reportSteps(e.report)
	rec := newRecorder(e.w, e.options.MaxResponse, e.adapter)
	returned := false
	defer func() {
		if !returned && rec.timedOut.Load() {
			e.abandonAsUncertain(ctx)
		}
		if !returned && e.isWrapped() {
			if rec.response.Status != 0 && !rec.streaming {
				e.w.WriteHeader(http.StatusInternalServerError) // The recovery middleware takes the response for sent.
			}
			rec.direct = true
		}
	}()
	handlerCtx := context.WithValue(context.WithValue(claim.Context(), claimKey{}, claim), exchangeKey{}, e)
	serveCopy(next, rec, e.r.WithContext(adapter.WatchBody(handlerCtx, &e.bodyStarted)))
	returned = true
	if rec.timedOut.Load() {
		e.abandonAsUncertain(ctx)
		if cmp.Or(rec.response.Status, rec.pendingStatus()) != 0 {
			rec.end()
			rec.send()
		}
		return
	}
	if outcome := claim.steps.closeForResult(); outcome.err != nil {
		claim.abandonUnlessFinished(ctx, reasonUnresolved)
		e.respondUnresolved(rec, outcome)
		return
	}
	silent := rec.response.Status == 0 && rec.pendingStatus() == 0
	if rec.bypassed() || e.adapter != nil && e.adapter.Failed || silent && claim.Context().Err() == nil && e.isWrapped() {
		e.settleUnrecorded(ctx, rec)
		return
	}
	if silent && claim.Context().Err() != nil {
		// The handler stopped because of its context. The implicit 200 would be replayed as a success.
		claim.abandonUnlessFinished(ctx, "the handler was cancelled")
		if cause := context.Cause(claim.Context()); errors.Is(cause, ErrLeaseLost) {
			e.fail(problemLost, cause)
		} else {
			e.w.WriteHeader(http.StatusGatewayTimeout) // Whatever set the deadline may not respond.
		}
		return
	}
	if silent && e.adapter != nil && e.adapter.Expired {
		// An inner deadline may have stopped the handler, or it may have succeeded with an implicit 200.
		if claim.noEffect.Load() {
			claim.abandonUnlessFinished(ctx, "the handler was cancelled")
		} else {
			e.abandonAsUncertain(ctx)
		}
		e.w.WriteHeader(http.StatusGatewayTimeout)
		return
	}
	rec.end()

	if !e.shouldStore(rec.response.Status, rec.response.Header) {
		claim.abandonUnlessFinished(ctx, "status "+strconv.Itoa(rec.response.Status))
		e.storeRedirect(ctx, rec.response)
		rec.send()
		return
	}
	// The work is done, so a panic in a callback must not lead to the claim being abandoned.
	claim.finish()
	response, err := e.record(rec)
	if err != nil {
		e.report(problemResponseGone.Kind, err)
	}
	replay, err := claim.storeOrReclaim(ctx, e.sameExecution(), response, e.report)
	lost := errors.Is(err, ErrLeaseLost)
	if err != nil && !lost {
		e.report(problemNotStored.Kind, err)
	}
	switch {
	case replay == nil && (err == nil || !lost && e.failsOpen()):
		rec.send()
	case rec.streaming:
		panic(http.ErrAbortHandler) // The status is already sent, and a complete response would imply success.
	case replay != nil:
		e.replay(replay)
	case lost:
		e.writeProblem(problemLost, err)
	default:
		e.writeProblem(problemNotStored, err)
	}
}

// abandonAsUncertain ends a claim whose handler may succeed unobserved. The lease is renewed until the server has the
// stricter policy, because abandoning earlier would let a retry take over.
func (e *exchange) abandonAsUncertain(ctx context.Context) {
	e.claim.settled.Store(true)
	e.claim.noEffect.Store(false)
	e.markUncertain.Store(true)
	wait, cancel := context.WithTimeout(ctx, abandonWait)
	defer cancel()
	_ = e.client.detached(wait, func(ctx context.Context) error {
		_ = e.client.persist(ctx, e.storePolicy)
		return e.claim.Abandon(ctx, AbandonOptions{Reason: "a timeout discarded the handler's response"})
	})
	e.report(problemUncertain.Kind, errors.New("claimlock: a timeout discarded the handler's response; see Timeouts in the Go client's README"))
}

// respondUnresolved replaces the handler's response, which the client could take for the final result.
func (e *exchange) respondUnresolved(rec *recorder, outcome stepOutcome) {
	p, keepsFailure := outcome.problem()
	switch {
	case rec.bypassed(), keepsFailure && e.adapter != nil && e.adapter.Failed:
		rec.handOver()
	case keepsFailure && cmp.Or(rec.response.Status, rec.pendingStatus()) >= 500:
		rec.end()
		rec.send()
	case rec.streaming:
		panic(http.ErrAbortHandler)
	default:
		e.writeProblem(p, outcome.err)
	}
}

func (e *exchange) isWrapped() bool { return e.adapter == nil && adapter.InFrameworkChain(e.w) }

// settleUnrecorded ends a claim whose response the framework has already sent, or will send later.
func (e *exchange) settleUnrecorded(ctx context.Context, rec *recorder) {
	defer rec.handOver()
	failed := e.claim.noEffect.Load() || e.adapter != nil && e.adapter.Failed
	if rec.bypassed() {
		failed = !e.shouldStore(rec.gin.Status(), e.w.Header())
	}
	if failed {
		e.claim.abandonUnlessFinished(ctx, "the handler failed")
		return
	}
	// The work may have succeeded, so it must not run again.
	e.claim.finish()
	if _, err := e.claim.storeOrReclaim(ctx, e.sameExecution(), nil, e.report); err != nil {
		e.report(problemNotStored.Kind, err)
	}
	e.report(problemMisconfigured.Kind, errors.New("claimlock: the response bypassed the middleware and cannot be replayed; use the Echo or Gin adapter"))
}

// shouldStore also marks a request that was refused before any work as having had no effect.
func (e *exchange) shouldStore(status int, header http.Header) bool {
	defaults := e.options.StoreStatus == nil && !e.customStatuses.Load()
	rejected := int(e.rejection.Load()) == status
	routing := !e.started.Load() && httpmsg.IsRoutingRedirect(e.r, status, header)
	refusal := rejected || defaults && (routing || status == 401 || status == 429)
	switch {
	case refusal && !e.claim.used.Load() && !e.claim.steps.anyStarted():
		if rejected || routing || !e.bodyStarted.Load() { // The handler may be passing on a provider's refusal after a charge.
			e.claim.SetNoEffect()
		}
		return false
	case rejected, e.claim.noEffect.Load() && status >= 400:
		return false
	case e.options.StoreStatus != nil:
		return e.options.StoreStatus(status)
	}
	return status >= 200 && status < 500 && !slices.Contains([]int{408, 409, 425, 429}, status)
}

// record returns what to store, or nil to complete the key without a response.
func (e *exchange) record(rec *recorder) (*Response, error) {
	response := rec.response
	if rec.streaming {
		response.Body = nil
	}
	if e.options.StoreAs != nil {
		response.Header, response.Body = response.Header.Clone(), slices.Clone(response.Body)
		reference, err := e.options.StoreAs(e.r.WithContext(context.WithoutCancel(e.r.Context())), &response)
		if err != nil {
			return nil, err
		}
		body, err := jsonvalue.Marshal(reference)
		if err != nil {
			return nil, err
		}
		return &Response{Body: body}, nil
	}
	if rec.streaming {
		return nil, nil
	}
	length, err := strconv.Atoi(response.Header.Get("Content-Length"))
	if err == nil && length != len(response.Body) && allowsBody(response.Status) {
		return nil, errors.New("claimlock: the response body does not match its Content-Length")
	}
	headers := httpmsg.StoredHeaders(response.Header, e.w.Header())
	return &Response{Status: int32(response.Status), Headers: headers, Body: response.Body}, nil
}

func (e *exchange) replay(stored *Response) {
	status, headers, body := int(stored.Status), stored.Headers, stored.Body
	if status == 0 && e.options.Restore != nil {
		restored, err := e.options.Restore(e.r, body)
		if err != nil {
			e.fail(problemUnavailable, fmt.Errorf("claimlock: Restore: %w", err))
			return
		}
		if restored == nil {
			e.fail(problemResponseGone, nil)
			return
		}
		status, headers, body = cmp.Or(restored.Status, http.StatusOK), httpmsg.StoredHeaders(restored.Header, nil), restored.Body
	}
	if status < 200 || status > 999 {
		e.report(problemResponseGone.Kind, errors.New("claimlock: the stored result has no HTTP status; set Restore, or resolve with --status"))
		e.writeProblem(problemResponseGone, nil)
		return
	}
	e.report("replayed", nil)
	header := http.Header{"Idempotency-Replayed": {"true"}}
	for _, h := range headers {
		header.Add(h.Name, string(h.Value))
	}
	header.Del("Content-Length")
	header.Del("Claimlock-Host-Sha256") // The gateway stores it for its own use.
	body = httpmsg.Decode(header, body, e.r.Header["Accept-Encoding"])
	maps.Copy(e.w.Header(), header)
	if _, ok := e.w.Header()["Content-Type"]; !ok {
		e.w.Header()["Content-Type"] = nil // Keeps net/http from guessing one.
	}
	e.w.WriteHeader(status)
	_, _ = e.w.Write(body)
}

func (e *exchange) report(outcome string, err error) {
	e.events.report(e.r.Context(), &e.request, outcome, err)
}

func (e *exchange) fail(p Problem, cause error) {
	e.events.reportProblem(e.r.Context(), &e.request, p, cause)
	e.writeProblem(p, cause)
}

func (e *exchange) writeProblem(p Problem, cause error) {
	// Another operation is a request that the handler has made in-process, perhaps after doing work.
	if e.outer != nil && e.outer.request.Operation == e.request.Operation {
		e.outer.rejection.Store(int32(p.Status))
	}
	header := e.w.Header()
	header.Set("Content-Type", "application/problem+json")
	body, _ := json.Marshal(p)
	if e.options.ProblemBody != nil {
		if custom, err := json.Marshal(e.options.ProblemBody(e.r, p)); err == nil {
			header.Set("Content-Type", "application/json")
			body = custom
		}
	}
	if p.retryable {
		header.Set("Retry-After", strconv.Itoa(max(1, int(math.Ceil(retryAfter(cause).Seconds())))))
	}
	e.w.WriteHeader(p.Status)
	_, _ = e.w.Write(body)
}
