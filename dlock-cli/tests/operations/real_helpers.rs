//! The helpers of real ssh and git keep no lock, and serve later callers.

use crate::common::{Replica, SOON, TestStore};
use crate::cron::named;
use crate::shell::{expect, finish, start};
use dlock_fixtures::{Server, free_port, needed, wait_until};
use std::fs;
use std::net::TcpStream;

/// An ssh server, and the command `./ssh`, which reaches it under several names.
struct Ssh {
    store: TestStore,
    _server: Server,
}

const HOSTS: [&str; 3] = ["web", "far", "other"];

impl Ssh {
    fn start() -> Self {
        let store = TestStore::local();
        let folder = store.folder.path().display();
        let port = free_port();
        let keygen = format!("{} -q -t ed25519 -N ''", needed("ssh-keygen"));
        // As root, sshd needs this empty folder, which its service would create.
        expect(&store, &format!("{keygen} -f host && {keygen} -f user && (mkdir -p /run/sshd || true)"), 0, "");
        // Everybody may write to the parent of the temporary folder, which `StrictModes` forbids.
        let of_server = format!(
            "ListenAddress 127.0.0.1:{port}\nHostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\n\
             PidFile none\nStrictModes no\nUsePAM yes\nAuthenticationMethods publickey\n"
        );
        fs::write(store.path("server"), of_server).unwrap();
        let of_client = format!(
            "Host web\n ProxyJump plain\nHost far\n ProxyJump plain,plain\nHost other\n ProxyJump shared\n\
             Host web far other shared\n ControlMaster auto\n ControlPath {folder}/%n.socket\n ControlPersist 120\n\
             Host *\n HostName 127.0.0.1\n Port {port}\n IdentityFile {folder}/user\n IdentityAgent none\n\
             BatchMode yes\n HostKeyAlias server\n UserKnownHostsFile {folder}/known\n"
        );
        fs::write(store.path("client"), of_client).unwrap();
        expect(&store, "echo server $(cat host.pub) >known", 0, "");
        crate::shell::program(&store, "ssh", &format!("exec {} -F {folder}/client \"$@\"", needed("ssh")));
        let command = [&needed("sshd"), "-D", "-e", "-f", &format!("{folder}/server")].map(str::to_owned).to_vec();
        let server = Server::start(command, "cargo xtask install", || TcpStream::connect(("127.0.0.1", port)).is_ok());
        Self { store, _server: server }
    }

    /// Fails if the master's proxy has ended, because `false` can't open another connection.
    fn assert_connected(&self, host: &str) {
        expect(&self.store, &format!("./ssh -o ProxyCommand=false {host} echo connected"), 0, "connected");
    }
}

impl Drop for Ssh {
    fn drop(&mut self) {
        finish(start(&self.store, &format!("for host in {} shared; do ./ssh -O exit $host; done", HOSTS.join(" "))));
    }
}

/// Runs `dlock run` with these arguments. A helper may keep the output open, so that goes to a file.
#[track_caller]
fn run(store: &TestStore, hour: u32, arguments: &str, status: i32) {
    let mut run = start(store, &format!("DLOCK_TEST_HOUR={hour} exec dlock run {arguments} >messages 2>&1"));
    wait_until(arguments, SOON, || run.try_wait().unwrap().is_some());
    assert_eq!(finish(run).0, Some(status), "{}", fs::read_to_string(store.path("messages")).unwrap());
}

#[test]
#[ignore = "full: needs sshd"]
fn proxy_of_a_persistent_ssh_connection_keeps_no_lock() {
    let ssh = Ssh::start();
    for host in HOSTS {
        run(&ssh.store, 600, &format!("--once-for {host} k -- ./ssh {host} true"), 0);
        ssh.assert_connected(host);
        expect(&ssh.store, &format!("dlock run --once-for {host} k -- false"), 0, "already done");
    }
}

#[test]
#[ignore = "full: needs sshd"]
fn pipeline_through_a_shared_ssh_connection_is_work_and_its_end_spares_the_connection() {
    let ssh = Ssh::start();
    let import = "./ssh web \"while echo; do sleep 0.2; done\" | { cat >/dev/null; echo imported half >>$J; } &";
    run(&ssh.store, 6, &format!("k -c './ssh web true; {import}'"), 76);
    assert_eq!(ssh.store.journal(), "");
    ssh.assert_connected("web");
}

#[test]
#[ignore = "full: needs sshd"]
fn entry_with_a_persistent_ssh_connection_runs_again() {
    let ssh = Ssh::start();
    let replica = Replica::start(&ssh.store, "r", &named("a", "./ssh web echo ran it >>$J"));
    ssh.store.wait_for_entries("ran", 3);
    replica.stop();
    ssh.assert_connected("web");
}

#[test]
#[ignore = "full: needs git"]
fn credential_cache_of_git_keeps_no_lock() {
    let store = TestStore::local();
    let cache = format!("{} credential-cache --timeout 120 --socket $PWD/cache/socket", needed("git"));
    let host = "protocol=https\nhost=example.invalid\n";
    fs::write(store.path("question"), host).unwrap();
    fs::write(store.path("login"), format!("{host}username=user\npassword=remembered\n")).unwrap();
    run(&store, 600, &format!("k -- {cache} store <login"), 0);
    expect(&store, &format!("{cache} get <question; {cache} exit"), 0, "password=remembered");

    let replica = Replica::start(&store, "r", &named("a", &format!("{cache} store <login && echo ran it >>$J")));
    store.wait_for_entries("ran", 3);
    replica.stop();
    expect(&store, &format!("{cache} get <question; {cache} exit"), 0, "password=remembered");
}
