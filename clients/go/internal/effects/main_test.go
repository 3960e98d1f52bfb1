package effects

import (
	"bufio"
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"log"
	"os"
	"os/exec"
	"strings"
	"testing"

	_ "github.com/jackc/pgx/v5/stdlib"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/internal/testserver"
)

var (
	endpoint, databaseURL string
	client                *claimlock.Client
	db                    *sql.DB

	errTimeout = errors.New("timeout")
)

func TestMain(m *testing.M) {
	postgres := exec.Command("../../../../tests/system/effects/postgres.sh")
	postgres.Stderr = os.Stderr
	stdin, stdout := must(postgres.StdinPipe()), must(postgres.StdoutPipe())
	if err := postgres.Start(); err != nil {
		log.Fatal(err)
	}
	defer postgres.Wait()
	defer stdin.Close()
	databaseURL = strings.TrimSpace(must(bufio.NewReader(stdout).ReadString('\n')))
	db = must(sql.Open("pgx", databaseURL))
	must(db.Exec("CREATE TABLE orders (id serial, key text)"))

	server := must(testserver.Start())
	var code int
	defer func() {
		server.Stop()
		if code != 0 {
			log.Print(server.Log())
		}
	}()
	endpoint = server.Endpoint
	client = must(claimlock.New(claimlock.Config{Endpoint: endpoint}))
	defer client.Close()
	code = m.Run()
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func expect(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got error %v, want %v", got, want)
	}
}

func begin(t *testing.T, client *claimlock.Client, request claimlock.Request) *claimlock.Claim {
	t.Helper()
	claim, _, err := client.Begin(t.Context(), request)
	expect(t, err, nil)
	return claim
}

// newRequest uses MarkUncertain, so that a retry shows whether the claim was abandoned with an unknown effect.
func newRequest() claimlock.Request {
	return claimlock.Request{Key: rand.Text(), OnLeaseOver: claimlock.MarkUncertain}
}

// charge is a call whose result is its reference.
func charge(run func() error) claimlock.Call[string] {
	return claimlock.Call[string]{
		Run:     func(_ context.Context, try *claimlock.Try) (string, error) { return try.Reference, run() },
		Recover: func(_ context.Context, reference string) (string, error) { return reference, nil },
	}
}

func timeOut(ctx context.Context, claim *claimlock.Claim) error {
	_, err := claimlock.CallOnce(ctx, claim, db, "charge", charge(func() error { return errTimeout }))
	return err
}

func timeOutInResumable(ctx context.Context, claim *claimlock.Claim) error {
	_, err := newCheckout(newShop(db, db, func() error { return errTimeout })).Run(ctx, claim, db, 100)
	return err
}

// withEachTimeOut runs a test for a pending call and for an unfinished function.
func withEachTimeOut(t *testing.T, test func(*testing.T, func(context.Context, *claimlock.Claim) error)) {
	t.Run("bare", func(t *testing.T) { test(t, timeOut) })
	t.Run("resumable", func(t *testing.T) { test(t, timeOutInResumable) })
}

func transact(work func(*sql.Tx) error) error { return transactOn(db, work) }

func transactOn(db *sql.DB, work func(*sql.Tx) error) error {
	tx := must(db.Begin())
	defer tx.Rollback()
	if err := work(tx); err != nil {
		return err
	}
	return tx.Commit()
}
