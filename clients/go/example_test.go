package claimlock_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"net/http"
	"net/http/httptest"

	"google.golang.org/grpc"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

func ExampleDo() {
	client, err := claimlock.FromEnv(claimlock.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	request := claimlock.Request{
		Key: rand.Text(), Scope: "user-7", Operation: "charge", JSON: map[string]int{"amount": 100},
		OnLeaseOver: claimlock.MarkUncertain, // After a crash, do not charge again.
	}
	for range 2 {
		receipt, replayed, err := claimlock.Do(context.Background(), client, request,
			func(ctx context.Context, claim *claimlock.Claim) (string, error) {
				fmt.Println("charging") // Send the ID from claim.Reference("charge") to the payment provider.
				return "receipt-1", nil
			})
		fmt.Println(receipt, replayed, err)
	}
	// Output:
	// charging
	// receipt-1 false <nil>
	// receipt-1 true <nil>
}

func ExampleClient_WithLock() {
	client, err := claimlock.FromEnv(claimlock.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	err = client.WithLock(context.Background(), "nightly-report", claimlock.LockOptions{Holder: "pod-1"},
		func(ctx context.Context, lock *claimlock.Lock) error {
			// Stop when ctx is done, and send lock.FencingToken with every write.
			_, err := client.TryLock(ctx, "nightly-report", claimlock.LockOptions{})
			if held, ok := errors.AsType[*claimlock.LockHeldError](err); ok {
				fmt.Println("held by", held.Holders[0].Holder)
			}
			return nil
		})
	fmt.Println(err)
	// Output:
	// held by pod-1
	// <nil>
}

func ExampleClient_Middleware() {
	client, err := claimlock.FromEnv(claimlock.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	idempotent := client.Middleware(claimlock.HTTPOptions{
		Scope:       func(*http.Request) string { return "user-7" }, // The authenticated user.
		OnLeaseOver: claimlock.MarkUncertain,
	})
	handler := idempotent(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Println("charging, attempt", claimlock.ClaimFrom(r.Context()).Attempt)
		w.WriteHeader(http.StatusCreated)
	}))

	key := rand.Text()
	for range 2 {
		r, w := httptest.NewRequest(http.MethodPost, "/charges", nil), httptest.NewRecorder()
		r.Header.Set("Idempotency-Key", key)
		handler.ServeHTTP(w, r)
		fmt.Println(w.Code, w.Header()["Idempotency-Replayed"])
	}
	// Output:
	// charging, attempt 1
	// 201 []
	// 201 [true]
}

func ExampleClient_UnaryServerInterceptor() {
	client, err := claimlock.FromEnv(claimlock.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()

	server := grpc.NewServer(grpc.ChainUnaryInterceptor(
		// Your authentication interceptor goes first.
		client.UnaryServerInterceptor(claimlock.GRPCOptions{
			Methods:     []string{"/shop.v1.Payments/Charge"},
			Scope:       func(context.Context) string { return "user-7" }, // The authenticated user.
			OnLeaseOver: claimlock.MarkUncertain,
		}),
	))
	defer server.GracefulStop()
}
