package lab

import (
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
)

// postgresBin returns the directory of PostgreSQL's programs, which Debian keeps off PATH.
func postgresBin() string {
	if found, _ := filepath.Glob("/usr/lib/postgresql/*/bin/postgres"); len(found) > 0 {
		return filepath.Dir(found[len(found)-1])
	}
	return ""
}

// EraseLedger deletes every claim from the ledger.
func (d *Deployment) EraseLedger() {
	psql := exec.Command(filepath.Join(postgresBin(), "psql"), "-X", "-c", "TRUNCATE claimlock.claims, claimlock.open_claims", d.ledgerFlags[1])
	if output, err := psql.CombinedOutput(); err != nil {
		d.t.Fatalf("psql: %v: %s", err, output)
	}
}

// startPostgres starts an empty database and returns its URL.
func (d *Deployment) startPostgres() string {
	bin := postgresBin()
	p := d.newProcess("postgres")
	p.killSignal = syscall.SIGQUIT // SIGKILL would leak shared memory.
	if os.Geteuid() == 0 {
		// PostgreSQL refuses to run as root.
		account, err := user.Lookup("nobody")
		Must(d.t, err)
		uid, _ := strconv.Atoi(account.Uid)
		gid, _ := strconv.Atoi(account.Gid)
		p.user = &syscall.Credential{Uid: uint32(uid), Gid: uint32(gid)}
		Must(d.t, os.Chmod(d.Dir, 0o711))
		Must(d.t, os.Chown(p.dir, uid, gid))
	}
	p.start(filepath.Join(bin, "initdb"), "-D", "data", "-U", "claimlock", "-A", "trust", "-E", "UTF8", "--no-locale", "--no-sync")
	Must(d.t, p.cmd.Wait())
	port := freePort()
	p.start(filepath.Join(bin, "postgres"), "-D", "data", "-h", host, "-p", fmt.Sprint(port), "-k", "", "-c", "fsync=off")
	Await(d.t, "PostgreSQL to start", func() bool {
		status, _ := os.ReadFile(filepath.Join(p.dir, "data", "postmaster.pid"))
		return strings.Contains(string(status), "\nready")
	})
	return "postgres://claimlock@" + address(port) + "/postgres"
}
