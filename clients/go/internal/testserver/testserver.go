// Package testserver runs the server binary named by CLAIMLOCK_BIN for tests.
package testserver

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"
)

// A Server listens on free loopback ports, and keeps its embedded store in a temporary directory.
type Server struct {
	Endpoint string
	Process  *os.Process

	cmd *exec.Cmd
	dir string
	log strings.Builder
}

// New starts a server that stops when the test ends. A failed test prints its log.
func New(t testing.TB, flags ...string) *Server {
	t.Helper()
	s, err := Start(flags...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		s.Stop()
		if t.Failed() {
			t.Log(s.Log())
		}
	})
	return s
}

// Start starts a server. The caller must stop it.
func Start(flags ...string) (*Server, error) {
	binary, err := exec.LookPath(cmp.Or(os.Getenv("CLAIMLOCK_BIN"), "claimlock"))
	if err != nil {
		return nil, fmt.Errorf("put claimlock on PATH, or set CLAIMLOCK_BIN to its path: %w", err)
	}
	// Not t.TempDir: the path must be short, because it contains the store's Unix socket.
	dir, err := os.MkdirTemp("", "claimlock-")
	if err != nil {
		return nil, err
	}
	// The long store timeout keeps a busy machine from looking like an outage.
	args := []string{"serve", "--grpc-addr=127.0.0.1:0", "--http-addr=127.0.0.1:0", "--store-timeout=10s", "--data-dir", dir}
	s := &Server{cmd: exec.Command(binary, append(args, flags...)...), dir: dir}
	s.cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "CLAIMLOCK_") })
	// A test may flush the store. A flag overrides the variable.
	s.cmd.Env = append(s.cmd.Env, "CLAIMLOCK_EXIT_ON_STDIN_CLOSE=true", "CLAIMLOCK_REFUSE_CLAIMS_AFTER_DATA_LOSS=false",
		"CLAIMLOCK_EMBEDDED_FSYNC=everysec")
	// If it were killed with the test's process group, the server could not stop its store.
	s.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	s.cmd.Stderr = &s.log
	stdout, err := s.cmd.StdoutPipe()
	if err == nil {
		_, err = s.cmd.StdinPipe() // Stays open until Wait, or until this process is killed.
	}
	if err == nil {
		err = s.cmd.Start()
	}
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	s.Process = s.cmd.Process
	defer time.AfterFunc(30*time.Second, func() { _ = s.Process.Kill() }).Stop()
	line, _ := bufio.NewReader(stdout).ReadString('\n')
	address := regexp.MustCompile(`gRPC on (\S+)`).FindStringSubmatch(line)
	if address == nil {
		s.Stop()
		return nil, fmt.Errorf("claimlock did not start:\n%s", &s.log)
	}
	s.Endpoint = "http://" + address[1]
	return s, nil
}

// Log returns the end of a stopped server's log.
func (s *Server) Log() string {
	log := s.log.String()
	return fmt.Sprintf("log of %s:\n%s", s.Endpoint, log[max(0, len(log)-4000):])
}

// Stop shuts the server down, even if it is paused, and removes its data.
func (s *Server) Stop() {
	_ = s.Process.Signal(syscall.SIGCONT)
	_ = s.Process.Signal(syscall.SIGTERM)
	_ = s.cmd.Wait()
	_ = os.RemoveAll(s.dir)
}
