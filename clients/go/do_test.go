package claimlock_test

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"math/big"
	"net/netip"
	"reflect"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/dynamicpb"

	claimlock "github.com/claimlock/claimlock/clients/go"
	pb "github.com/claimlock/claimlock/clients/go/claimlock/v1"
)

func returning[T any](value T) func(context.Context, *claimlock.Claim) (T, error) {
	return func(context.Context, *claimlock.Claim) (T, error) { return value, nil }
}

type panickingJSON struct{}

func (panickingJSON) MarshalJSON() ([]byte, error) { panic("bug") }

func TestWhatARetryGetsAfterTheFirstAttempt(t *testing.T) {
	client, failed := newClient(t, claimlock.Config{}), errors.New("failed")
	for name, test := range map[string]struct {
		work         func(ctx context.Context, claim *claimlock.Claim, cancel func()) (any, error)
		first, retry error
		replayed     bool
	}{
		"panic": {
			work:  func(context.Context, *claimlock.Claim, func()) (any, error) { panic("bug") },
			retry: claimlock.ErrUncertain,
		},
		"caller cancels, work succeeds": {
			work:     func(_ context.Context, _ *claimlock.Claim, cancel func()) (any, error) { cancel(); return 1, nil },
			replayed: true,
		},
		"no effect declared, work succeeds": {
			work:     func(_ context.Context, c *claimlock.Claim, _ func()) (any, error) { c.SetNoEffect(); return 1, nil },
			replayed: true,
		},
		"only nested work had no effect": {
			work: func(ctx context.Context, _ *claimlock.Claim, _ func()) (any, error) {
				_, _, err := claimlock.Do(ctx, client, claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.TakeOver}, func(_ context.Context, inner *claimlock.Claim) (any, error) {
					inner.SetNoEffect()
					return nil, failed
				})
				return nil, err
			},
			first: failed, retry: claimlock.ErrUncertain,
		},
		"result is not JSON": {
			work:  func(context.Context, *claimlock.Claim, func()) (any, error) { return math.NaN(), nil },
			first: claimlock.ErrNotStored, retry: claimlock.ErrResponseGone,
		},
		"encoding the result panics": {
			work:  func(context.Context, *claimlock.Claim, func()) (any, error) { return panickingJSON{}, nil },
			retry: claimlock.ErrResponseGone,
		},
	} {
		t.Run(name, func(t *testing.T) {
			request := claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.MarkUncertain, Wait: 10 * time.Second}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			var err error
			panics(func() {
				_, _, err = claimlock.Do(ctx, client, request, func(ctx context.Context, claim *claimlock.Claim) (any, error) {
					return test.work(ctx, claim, cancel)
				})
			})
			if !errors.Is(err, test.first) {
				t.Errorf("first attempt: got %v, want %v", err, test.first)
			}
			_, replayed, err := claimlock.Do(t.Context(), client, request, returning[any](2))
			if !errors.Is(err, test.retry) || replayed != test.replayed {
				t.Errorf("retry: got %v, replayed %v; want %v, %v", err, replayed, test.retry, test.replayed)
			}
		})
	}
}

func TestResultsHaveTheFormatOfTheOtherClients(t *testing.T) {
	client := newClient(t, claimlock.Config{})
	request := claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.TakeOver}
	_, _, err := claimlock.Do(t.Context(), client, request, returning(map[string]int64{"id": math.MaxInt64}))
	must(t, err)
	_, stored, err := client.Begin(t.Context(), request)
	must(t, err)
	want := &claimlock.Response{
		Headers: []*pb.Header{{Name: "content-type", Value: []byte("application/json")}},
		Body:    []byte(`{"id":9223372036854775807}`),
	}
	if !proto.Equal(stored, want) {
		t.Errorf("stored %v, want %v", stored, want)
	}

	for name, test := range map[string]struct {
		stored *claimlock.Response
		err    error
	}{
		"no value":      {&claimlock.Response{}, nil},
		"another type":  {want, claimlock.ErrResponseGone},
		"HTTP response": {&claimlock.Response{Status: 201, Body: []byte("1")}, claimlock.ErrResponseGone},
	} {
		request := claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.TakeOver}
		_, _, err := claimlock.Do(t.Context(), client, request, returning(test.stored))
		must(t, err)
		if value, _, err := claimlock.Do(t.Context(), client, request, returning(7)); value != 0 || !errors.Is(err, test.err) {
			t.Errorf("%s: got %v, %v; want 0, %v", name, value, err, test.err)
		}
	}
}

func TestFinishedWorkIsNeverAbandoned(t *testing.T) {
	for name, cleanUp := range map[string]func(*claimlock.Client, *claimlock.Claim) error{
		"deferred Abandon": func(_ *claimlock.Client, claim *claimlock.Claim) error {
			return claim.Abandon(context.Background(), claimlock.AbandonOptions{NoEffect: true})
		},
		"Close": func(client *claimlock.Client, _ *claimlock.Claim) error { return client.Close() },
	} {
		t.Run(name, func(t *testing.T) {
			var failed atomic.Bool
			client := newClient(t, withHook(func(_ context.Context, method string) error {
				if method == "Complete" && !failed.Swap(true) {
					return status.Error(codes.Internal, "injected")
				}
				return nil
			}))
			request := claimlock.Request{Key: rand.Text(), Wait: 10 * time.Second, OnLeaseOver: claimlock.TakeOver}
			claim, _, err := client.Begin(t.Context(), request)
			must(t, err)
			if claim.Complete(t.Context(), &claimlock.Response{Body: []byte("done")}, claimlock.CompleteOptions{}) == nil {
				t.Fatal("Complete did not fail")
			}
			must(t, cleanUp(client, claim))
			_, replay, err := newClient(t, claimlock.Config{}).Begin(t.Context(), request)
			if string(replay.GetBody()) != "done" {
				t.Errorf("got %v, %v; want a replay", replay, err)
			}
		})
	}
}

func TestInvalidRequestsRunNothing(t *testing.T) {
	client := newClient(t, claimlock.Config{})
	for name, request := range map[string]claimlock.Request{
		"two contents":       {Key: "k", JSON: 1, Body: []byte{}},
		"not JSON":           {Key: "k", JSON: math.Inf(1)},
		"not UTF-8":          {Key: "\xff"},
		"negative retention": {Key: "k", ResponseRetention: -1},
		"nil scope":          {Key: "k", Scope: fmt.Sprint(nil)},
	} {
		request.OnLeaseOver = claimlock.TakeOver
		if _, _, err := claimlock.Do(t.Context(), client, request, returning(1)); err == nil || errors.Is(err, claimlock.ErrUnavailable) {
			t.Errorf("%s: got %v, want a rejection", name, err)
		}
	}
}

func TestDroppedContentIsRefused(t *testing.T) {
	type money struct{ cents int }
	type base struct{ ID int }
	type stamped struct {
		time.Time
		Cents int
	}
	type order struct {
		base
		sync.Mutex
		Ignored money `json:"-"`
		cache   int   `json:"-"`
		mu      *sync.Mutex
	}
	client := newClient(t, claimlock.Config{})
	for refused, values := range map[bool][]any{
		true:  {money{cents: 1}, &struct{ Total money }{money{1}}, map[string]any{"a": []*money{{1}}}, struct{ money }{money{1}}, *big.NewInt(1), stamped{time.Now(), 1}},
		false: {&order{base: base{1}, cache: 1, mu: new(sync.Mutex)}, struct{ Unset money }{}, stamped{Time: time.Now()}, struct{}{}, time.Now(), struct{ time.Time }{}, []big.Int{{}}, (*money)(nil), &pb.Header{Name: "a"}, &pb.Abandoned{}},
	} {
		for _, value := range values {
			_, _, asRequest := claimlock.Do(t.Context(), client, claimlock.Request{Key: rand.Text(), JSON: value, OnLeaseOver: claimlock.TakeOver}, returning(1))
			_, _, asResult := claimlock.Do(t.Context(), client, claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.TakeOver}, returning(value))
			if (asRequest != nil) != refused || errors.Is(asResult, claimlock.ErrNotStored) != refused {
				t.Errorf("%T: got %v and %v", value, asRequest, asResult)
			}
		}
	}
}

// A result with these is stored, because its work has happened.
func TestPartlyDroppedRequestIsRefused(t *testing.T) {
	type charge struct {
		Currency string
		cents    int
	}
	type Order struct{ ID int }
	type Customer struct{ ID int }
	type both struct {
		Order
		Customer
	}
	type stamped struct {
		time.Time
		cents int
	}
	type visit struct {
		netip.Addr
		Cents int
	}
	client := newClient(t, claimlock.Config{})
	for _, value := range []any{
		charge{"usd", 500}, charge{}, map[string]any{"a": []*charge{{"usd", 500}}}, struct{ charge }{charge{"usd", 500}},
		both{Order: Order{1}}, stamped{time.Now(), 500}, visit{netip.IPv6Loopback(), 500}, dynamicpb.NewMessage(new(pb.Header).ProtoReflect().Descriptor()),
	} {
		request := claimlock.Request{Key: rand.Text(), JSON: value, OnLeaseOver: claimlock.MarkUncertain}
		_, _, asRequest := claimlock.Do(t.Context(), client, request, returning(1))
		request.JSON = nil
		_, replayed, asResult := claimlock.Do(t.Context(), client, request, returning(value))
		if !errors.Is(asRequest, claimlock.ErrUsage) || replayed || asResult != nil {
			t.Errorf("%T: got %v and %v", value, asRequest, asResult)
		}
	}
}

func TestRenamedResultIsNeitherReplayedNorRunAgain(t *testing.T) {
	client, request := newClient(t, claimlock.Config{}), claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.TakeOver}
	_, _, err := claimlock.Do(t.Context(), client, request, returning(struct{ Cents int }{500}))
	must(t, err)
	for range 2 {
		if _, _, err := claimlock.Do(t.Context(), client, request, returning(struct{ Amount int }{1})); !errors.Is(err, claimlock.ErrResponseGone) {
			t.Errorf("got %v, want ErrResponseGone", err)
		}
	}
}

func TestNumbersAreNotRounded(t *testing.T) {
	client, request := newClient(t, claimlock.Config{}), claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.TakeOver}
	want := map[string]struct{ Value any }{
		"exact":    {[]any{int64(1<<53 + 1), int64(1 << 62), uint64(math.MaxUint64), json.Number("0.12345678901234567891")}},
		"ordinary": {map[string]any{"a": 100.0, "b": 1.0 / 3, "c": 1e300, "d": nil}},
	}
	for range 2 {
		if got, _, err := claimlock.Do(t.Context(), client, request, returning(want)); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("got %#v, %v", got, err)
		}
	}
}
