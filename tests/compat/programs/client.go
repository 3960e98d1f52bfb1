// Replays what the released Go clients stored; see ../run.sh. Changing a name or value breaks the fixtures.
package main

import (
	"bytes"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io"
	"mime/multipart"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	claimlock "github.com/claimlock/claimlock/clients/go"
)

// cents does not fit a float64.
const cents int64 = 1<<62 + 1

var (
	ctx    = context.Background()
	record = os.Getenv("RECORD") != ""
)

func check(ok bool, details ...any) {
	if !ok {
		panic(fmt.Sprint(details...))
	}
}

func must[T any](value T, err error) T {
	check(err == nil, err)
	return value
}

// stored returns work that takes an A, and may run only during the recording.
func stored[A, T any](value T) func(context.Context, A) (T, error) {
	return func(context.Context, A) (T, error) {
		check(record, "the work ran again")
		return value, nil
	}
}

func connect(tenant string) *claimlock.Client {
	return must(claimlock.FromEnv(claimlock.Config{Tenant: tenant, CallTimeout: time.Minute}))
}

func typedValue(client *claimlock.Client) {
	type receipt struct {
		ID     int64
		PaidAt time.Time
		Scan   []byte
	}
	want := receipt{cents, time.Unix(1e9, 5).UTC(), []byte{0, 255}}
	request := claimlock.Request{Key: "stored-value", Scope: "ann", Operation: "charge", JSON: want, Retention: time.Hour, OnLeaseOver: claimlock.TakeOver}
	got, _, err := claimlock.Do(ctx, client, request, stored[*claimlock.Claim](want))
	check(err == nil && fmt.Sprint(got) == fmt.Sprint(want), got, err)
	request.Operation = "refund"
	_, _, err = claimlock.Do(ctx, client, request, stored[*claimlock.Claim](want))
	mismatch, ok := errors.AsType[*claimlock.MismatchError](err)
	check(ok && mismatch.Operation == "charge", err)
}

// post sends a request through the middleware, and checks that a response other than a refusal was replayed.
func post(client *claimlock.Client, handler http.Handler, request *http.Request, key string) *httptest.ResponseRecorder {
	options := claimlock.HTTPOptions{Scope: func(*http.Request) string { return "ann" }, OnLeaseOver: claimlock.TakeOver}
	response := httptest.NewRecorder()
	request.Header.Set("Idempotency-Key", key)
	client.Middleware(options)(handler).ServeHTTP(response, request)
	check(record || response.Code >= 400 || response.Header().Get("Idempotency-Replayed") == "true", response)
	return response
}

func form(client *claimlock.Client) {
	create := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusCreated)
		fmt.Fprint(w, "attempt 1")
	})
	send := func(note string) *httptest.ResponseRecorder {
		var body bytes.Buffer
		form := multipart.NewWriter(&body) // The boundary is random.
		must(io.WriteString(must(form.CreateFormFile("scan", "a b.pdf")), "%PDF"))
		check(form.WriteField("note", note) == nil && form.Close() == nil)
		request := httptest.NewRequest(http.MethodPost, "/orders?a=1", &body)
		request.Header.Set("Content-Type", form.FormDataContentType())
		return post(client, create, request, "stored-form")
	}
	got := send("thé")
	check(got.Code == http.StatusCreated && got.Body.String() == "attempt 1", got)
	got = send("coffee")
	check(got.Code == http.StatusUnprocessableEntity, got)
}

func redirect(client *claimlock.Client) {
	send := func(path string, code int) {
		got := post(client, http.RedirectHandler("/orders", code), httptest.NewRequest(http.MethodPost, path, nil), "k")
		check(got.Code == code, got)
	}
	send("/moved", http.StatusPermanentRedirect)
	send("/orders", http.StatusCreated)
}

func interceptor(client *claimlock.Client) {
	server := grpc.NewServer(grpc.UnaryInterceptor(client.UnaryServerInterceptor(claimlock.GRPCOptions{
		Methods: []string{healthpb.Health_Check_FullMethodName}, Shared: true, OnLeaseOver: claimlock.TakeOver,
	})))
	healthpb.RegisterHealthServer(server, health.NewServer())
	listener := must(net.Listen("tcp", "127.0.0.1:0"))
	go server.Serve(listener)
	defer server.Stop()
	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())
	stub := healthpb.NewHealthClient(must(grpc.NewClient(listener.Addr().String(), plaintext)))
	var header metadata.MD
	call := metadata.AppendToOutgoingContext(ctx, "idempotency-key", "stored-rpc")
	response := must(stub.Check(call, &healthpb.HealthCheckRequest{}, grpc.Header(&header)))
	check(response.GetStatus() == healthpb.HealthCheckResponse_SERVING, response)
	check(record || len(header["idempotency-replayed"]) > 0, header)
	_, err := stub.Check(call, &healthpb.HealthCheckRequest{Service: "other"})
	check(status.Code(err) == codes.InvalidArgument, err)
}

func keys(client *claimlock.Client) {
	redirect(client)
	otherTenant := connect("go")
	defer otherTenant.Close()
	typedValue(otherTenant)
	form(otherTenant)
	interceptor(otherTenant)
}

func begin(client *claimlock.Client, key string) *claimlock.Claim {
	claim, _, err := client.Begin(ctx, claimlock.Request{Key: key, OnLeaseOver: claimlock.TakeOver})
	return must(claim, err)
}

func storedCall[T any](value T) claimlock.Call[T] {
	return claimlock.Call[T]{Run: stored[*claimlock.Try](value), Recover: stored[string](value)}
}

func steps(client *claimlock.Client) {
	type charge struct{ Cents int64 }
	db := must(sql.Open("pgx", os.Getenv("DATABASE_URL")))
	claim, want := begin(client, "k"), charge{cents}
	check(must(claimlock.CallOnce(ctx, claim, db, "charge", storedCall(want))) == want)
	tx := must(db.Begin())
	check(must(claimlock.Once(ctx, claim, tx, "order", stored[*sql.Tx](want))) == want)
	check(tx.Commit() == nil)
}

// The recording stops after the charge, and a resumer finishes it.
func functions(client *claimlock.Client) {
	type order struct {
		Cents int64
		Item  string
	}
	db := must(sql.Open("pgx", os.Getenv("DATABASE_URL")))
	checkout := claimlock.NewResumable("stored-go", func(ctx context.Context, steps *claimlock.Steps, in order) (order, error) {
		paid := must(claimlock.CallOnceIn(ctx, steps, db, "charge", storedCall(cents)))
		if record {
			return order{}, errors.New("interrupted")
		}
		tx := must(db.Begin())
		insert := func(context.Context, *sql.Tx) (order, error) { return order{paid, in.Item}, nil }
		return must(claimlock.OnceIn(ctx, steps, tx, "order", insert)), tx.Commit()
	}, claimlock.ResumableOptions{Delay: time.Hour, GiveUpAfter: 48 * time.Hour})

	input := order{cents, "thé"}
	if record {
		_, err := checkout.Run(ctx, begin(client, "stored"), db, input)
		check(errors.As(err, new(*claimlock.PendingError)), err)
		return
	}
	counts := must(checkout.Resume(ctx, db, claimlock.ResumeOptions{}))
	check(counts.Finished == 1 && counts.Failed == 0, counts)
	check(must(checkout.Run(ctx, begin(client, "stored"), db, input)) == input)
}

func main() {
	client := connect("stored-go")
	defer client.Close()
	map[string]func(*claimlock.Client){"keys": keys, "steps": steps, "functions": functions}[os.Args[1]](client)
}
