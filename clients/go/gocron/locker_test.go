package claimlockgocron_test

import (
	"errors"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-co-op/gocron/v2"
	"github.com/google/uuid"
	"go.uber.org/goleak"

	claimlock "github.com/claimlock/claimlock/clients/go"
	"github.com/claimlock/claimlock/clients/go/claimlocktest"
	claimlockgocron "github.com/claimlock/claimlock/clients/go/gocron"
	"github.com/claimlock/claimlock/clients/go/internal/testserver"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestLateSchedulerSkipsAJobThatHasFinished(t *testing.T) {
	client, err := claimlock.New(claimlock.Config{Endpoint: testserver.New(t).Endpoint})
	must(t, err)
	defer client.Close()

	for _, want := range []error{nil, claimlock.ErrLockHeld} {
		locker, err := claimlockgocron.NewLocker(client, claimlock.LockOptions{HoldAtLeast: time.Minute})
		must(t, err)
		scheduler, err := gocron.NewScheduler(gocron.WithDistributedLocker(locker))
		must(t, err)
		result := make(chan error, 1)
		_, err = scheduler.NewJob(
			gocron.OneTimeJob(gocron.OneTimeJobStartImmediately()),
			gocron.NewTask(func() { result <- locker.Held("résumé").Err() }),
			gocron.WithName("résumé"),
			gocron.WithEventListeners(gocron.AfterLockError(func(_ uuid.UUID, _ string, err error) { result <- err })),
		)
		must(t, err)
		scheduler.Start()
		got := <-result
		must(t, scheduler.Shutdown())
		if !errors.Is(got, want) || locker.Held("résumé") != nil {
			t.Errorf("got %v and the lock %v, want %v and no lock", got, locker.Held("résumé"), want)
		}
		if held, ok := errors.AsType[*claimlock.LockHeldError](got); ok && len(held.Holders) > 0 {
			t.Errorf("the first run did not release its lock: %v", held.Holders)
		}
	}
}

func TestNewLockerRejectsOptionsThatRepeatJobs(t *testing.T) {
	for _, options := range []claimlock.LockOptions{
		{},
		{HoldAtLeast: time.Second, Shared: true},
		{HoldAtLeast: time.Second, Token: "the-same-everywhere"},
		{HoldAtLeast: time.Second, Wait: time.Minute},
	} {
		if _, err := claimlockgocron.NewLocker(nil, options); err == nil {
			t.Errorf("accepted %+v", options)
		}
	}
}

func TestQueuedTicksRunOnce(t *testing.T) {
	client := claimlocktest.NewClient(t)
	var logged strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&logged)
	var runs atomic.Int32
	results, blocked, unblock := make(chan error, 4), make(chan struct{}), make(chan struct{})
	node := func(options ...gocron.SchedulerOption) (gocron.Scheduler, gocron.Job) {
		locker, err := claimlockgocron.NewLocker(client, claimlock.LockOptions{HoldAtLeast: 500 * time.Millisecond})
		must(t, err)
		scheduler, err := gocron.NewScheduler(append(options, gocron.WithDistributedLocker(locker))...)
		must(t, err)
		t.Cleanup(func() { _ = scheduler.Shutdown() })
		job, err := scheduler.NewJob(gocron.DurationJob(time.Hour), gocron.NewTask(func() { runs.Add(1); results <- nil }), gocron.WithName("report"),
			gocron.WithEventListeners(gocron.AfterLockError(func(_ uuid.UUID, _ string, err error) { results <- err })))
		must(t, err)
		scheduler.Start()
		return scheduler, job
	}
	_, prompt := node()
	busy, late := node(gocron.WithLimitConcurrentJobs(1, gocron.LimitModeWait))
	_, err := busy.NewJob(gocron.OneTimeJob(gocron.OneTimeJobStartImmediately()),
		gocron.NewTask(func() { close(blocked); <-unblock }), gocron.WithDisabledDistributedJobLocker(true))
	must(t, err)
	<-blocked
	for range 2 {
		must(t, errors.Join(late.RunNow(), prompt.RunNow(), <-results))
		lock, err := client.Lock(t.Context(), "gocron:report", claimlock.LockOptions{}) // Waits out HoldAtLeast.
		must(t, err)
		_, _ = lock.Release(t.Context())
	}
	close(unblock)
	if first, second := <-results, <-results; !errors.Is(first, claimlock.ErrLockHeld) || runs.Load() != 2 {
		t.Fatalf("got %d runs for 2 ticks: %v, %v", runs.Load(), first, second)
	}
	must(t, errors.Join(late.RunNow(), <-results)) // No other node has run this tick.
	if text := logged.String(); strings.Count(text, "run skipped") != 2 || strings.Contains(text, "known gocron") {
		t.Errorf("want one warning per late skip, got %q", text)
	}
}

func TestOnlyAQueuedRunNeedsTheClaimRole(t *testing.T) {
	file := filepath.Join(t.TempDir(), "credentials.toml")
	token, err := exec.Command(os.Getenv("CLAIMLOCK_BIN"), "credential", "new", "--name=app", "--tenant=default", "--role=lock", "--file", file).Output()
	must(t, err)
	client, err := claimlock.New(claimlock.Config{Endpoint: claimlocktest.Start(t, "--credentials-file", file), Credential: strings.TrimSpace(string(token))})
	must(t, err)
	defer client.Close()

	// The second run also shows that the first has left no lock.
	for _, options := range [][]gocron.SchedulerOption{{gocron.WithLimitConcurrentJobs(1, gocron.LimitModeWait)}, nil} {
		locker, err := claimlockgocron.NewLocker(client, claimlock.LockOptions{HoldAtLeast: time.Minute})
		must(t, err)
		scheduler, err := gocron.NewScheduler(append(options, gocron.WithDistributedLocker(locker))...)
		must(t, err)
		result := make(chan error, 1)
		_, err = scheduler.NewJob(gocron.OneTimeJob(gocron.OneTimeJobStartImmediately()), gocron.NewTask(func() { result <- nil }), gocron.WithName("report"),
			gocron.WithEventListeners(gocron.AfterLockError(func(_ uuid.UUID, _ string, err error) { result <- err })))
		must(t, err)
		scheduler.Start()
		got := <-result
		must(t, scheduler.Shutdown())
		if queued := options != nil; (got != nil) != queued || queued && !strings.Contains(got.Error(), "--role claim") {
			t.Errorf("queued %v: got %v", queued, got)
		}
	}
}
