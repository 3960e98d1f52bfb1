package lab

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

const host = "127.0.0.1"

func address(port int) string { return fmt.Sprintf("%s:%d", host, port) }

var (
	// forkLock keeps a starting child from inheriting a listener that is about to be closed.
	forkLock sync.Mutex
	// reservations keeps the connections of freePort from being garbage collected.
	reservations []net.Conn
)

// freePort returns a port that the kernel assigns to nobody else until this process exits, even while its server is
// down: an accepted connection keeps the port in use after its listener closes.
func freePort(t T) int {
	forkLock.Lock()
	defer forkLock.Unlock()
	listener, err := net.Listen("tcp", address(0))
	Must(t, err)
	defer listener.Close()
	client, err := net.Dial("tcp", listener.Addr().String())
	Must(t, err)
	accepted, err := listener.Accept()
	Must(t, err)
	reservations = append(reservations, client, accepted)
	return listener.Addr().(*net.TCPAddr).Port
}

// Environ returns the environment without the user's Claimlock settings.
func Environ() []string {
	return slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "CLAIMLOCK_") })
}

// process is a restartable child with its own directory and log.
type process struct {
	t          T
	dir        string
	args, env  []string
	user       *syscall.Credential
	killSignal syscall.Signal
	cmd        *exec.Cmd
	frozen     bool
	lastReply  atomic.Value // a string
}

func (d *Deployment) newProcess(name string, args ...string) *process {
	p := &process{t: d.t, dir: filepath.Join(d.Dir, name), args: args, killSignal: syscall.SIGKILL}
	Must(d.t, os.Mkdir(p.dir, 0o700))
	d.t.Cleanup(func() {
		p.Kill()
		if d.t.Failed() {
			p.report()
		}
	})
	return p
}

// saw records a reply, which tells what a wait that times out last saw.
func (p *process) saw(request string, reply any, err error) {
	p.lastReply.Store(fmt.Sprintf("%s: %.2000s, error: %v", request, reply, err))
}

// report prints the last reply and the end of the log.
func (p *process) report() {
	log, _ := os.ReadFile(p.dir + ".log")
	p.t.Logf("%s last replied to %v\nand logged:\n%s", filepath.Base(p.dir), p.lastReply.Load(), log[max(0, len(log)-2000):])
}

func (p *process) start(extra ...string) {
	log, err := os.OpenFile(p.dir+".log", os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	Must(p.t, err)
	defer log.Close()
	args := slices.Concat(p.args, extra)
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Dir, cmd.Env = p.dir, append(Environ(), p.env...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Credential: p.user}
	dieWithParent(cmd.SysProcAttr, p.killSignal)
	cmd.Stdout, cmd.Stderr = log, log
	forkLock.Lock()
	defer forkLock.Unlock()
	Must(p.t, cmd.Start())
	p.cmd, p.frozen = cmd, false
}

func (p *process) Freeze()       { p.signal(syscall.SIGSTOP) }
func (p *process) Resume()       { p.signal(syscall.SIGCONT) }
func (p *process) Running() bool { return p.cmd != nil && !p.frozen }

func (p *process) signal(signal syscall.Signal) {
	Must(p.t, p.cmd.Process.Signal(signal))
	p.frozen = signal == syscall.SIGSTOP
}

// stop waits for a graceful shutdown, which must succeed.
func (p *process) stop(signal syscall.Signal) {
	p.signal(signal)
	cmd := p.cmd
	p.cmd = nil
	defer time.AfterFunc(Timeout, func() { cmd.Process.Signal(p.killSignal) }).Stop()
	Must(p.t, cmd.Wait())
}

func (p *process) Kill() {
	if p.cmd == nil {
		return
	}
	p.cmd.Process.Signal(p.killSignal)
	// libfaketime leaves its shared memory behind when killed.
	for _, name := range []string{"faketime_shm", "sem.faketime_sem"} {
		os.Remove(fmt.Sprintf("/dev/shm/%s_%d", name, p.cmd.Process.Pid))
	}
	p.cmd.Wait()
	p.cmd = nil
}
