package lab

import (
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"
)

const host = "127.0.0.1"

func address(port int) string { return fmt.Sprintf("%s:%d", host, port) }

var (
	portIndex = rand.IntN(20000)
	// forkLock keeps a starting child from inheriting the socket with which freePort tests a port.
	forkLock sync.Mutex
)

// freePort stays below the ephemeral range, so that no outgoing connection takes the port of a killed process.
func freePort() int {
	forkLock.Lock()
	defer forkLock.Unlock()
	for {
		portIndex++
		port := 10000 + portIndex%20000
		if listener, err := net.Listen("tcp", address(port)); err == nil {
			listener.Close()
			return port
		}
	}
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
}

func (d *Deployment) newProcess(name string, args ...string) *process {
	p := &process{t: d.t, dir: filepath.Join(d.Dir, name), args: args, killSignal: syscall.SIGKILL}
	Must(d.t, os.Mkdir(p.dir, 0o700))
	d.t.Cleanup(p.Kill)
	return p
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
