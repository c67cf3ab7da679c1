//! Hosts with their own addresses, as network namespaces on one bridge. Nothing leads out of that network.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::harness::{Folder, Process, Run, secs, text_of, through, tool};

pub(crate) struct Network {
    switch: Process,
    folder: Folder,
}

pub(crate) struct Host {
    holder: Process,
    pub(crate) dir: PathBuf,
}

/// Runs `unshare` with a command that only keeps the new namespaces alive.
fn hold(mut unshare: Command, log: PathBuf) -> Process {
    unshare.args(["sh", "-c", "ip link set lo up && echo ready && exec sleep 1h"]);
    let mut holder = Process::start(unshare, log.clone());
    holder.wait_until(secs(60), || text_of(&log) == "ready\n");
    holder
}

fn enter(holder: &Process) -> Command {
    let mut command = tool("nsenter", "apt-get install util-linux");
    command.args(["--preserve-credentials", "--user", "--net", "--target"]);
    command.arg(holder.pid().to_string());
    command
}

impl Network {
    pub(crate) fn new() -> Self {
        let folder = Folder::new();
        let mut unshare = tool("unshare", "apt-get install util-linux");
        unshare.args(["--map-root-user", "--net"]);
        let switch = hold(unshare, folder.join("switch.log"));
        let script = "ip link add bridge type bridge && ip link set dev bridge up";
        enter(&switch).args(["sh", "-c", script]).text();
        Self { switch, folder }
    }

    /// Adds the host `10.0.0.NUMBER`, with an empty folder.
    pub(crate) fn host(&self, number: u8) -> Host {
        let mut unshare = enter(&self.switch);
        unshare.args(["unshare", "--net"]);
        let holder = hold(unshare, self.folder.join(format!("host-{number}.log")));
        let plug = format!(
            "ip link add port{number} type veth peer name eth0 netns {} && \
             ip link set port{number} master bridge up",
            holder.pid()
        );
        enter(&self.switch).args(["sh", "-c", &plug]).text();
        let address = format!("ip address add 10.0.0.{number}/24 dev eth0 && ip link set eth0 up");
        enter(&holder).args(["sh", "-c", &address]).text();
        let dir = self.folder.join(format!("host-{number}"));
        fs::create_dir(&dir).unwrap();
        Host { holder, dir }
    }

    /// Silently drops all packets of a host, or lets them pass again.
    pub(crate) fn set_connected(&self, number: u8, is_connected: bool) {
        let master = if is_connected { "master bridge" } else { "nomaster" };
        enter(&self.switch)
            .args(["sh", "-c", &format!("ip link set port{number} {master}")])
            .text();
    }
}

impl Host {
    /// The same command on this host, in its folder.
    pub(crate) fn run(&self, command: &Command) -> Command {
        let mut command = through(enter(&self.holder), command);
        command.current_dir(&self.dir);
        command
    }
}
