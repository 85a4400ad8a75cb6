//! Simulated hosts on one machine: one network namespace each, connected by a bridge in a further namespace, so the machine's
//! own network is unaffected. Each namespace is kept alive by a `sleep` process that dies with this one, so none is leaked.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::shell::{self, wait_for};

/// The first three octets of every host's address. The namespaces are isolated, so all runs use the same subnet.
const SUBNET: [u8; 3] = [10, 98, 0];

/// Hosts and the switch between them.
#[derive(Debug)]
pub struct Network {
    hosts: Vec<Namespace>,
    switch: Namespace,
}

/// One network namespace.
#[derive(Debug)]
pub(crate) struct Namespace {
    holder: Child,
}

/// Which of a host's packets are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cut {
    /// Packets in both directions.
    Both,
    /// Packets to the host.
    Incoming,
    /// Packets from the host.
    Outgoing,
}

impl Network {
    /// Creates a fully connected network of `hosts` hosts.
    ///
    /// # Errors
    /// When this kernel or this user cannot make namespaces, bridges or links.
    pub fn of(hosts: usize) -> Result<Self> {
        let switch = Namespace::new()?;
        switch.ip("link add br0 type bridge")?;
        switch.ip("link set br0 address 02:00:00:00:00:01 up")?;
        switch.ip(&format!("addr add {}/24 dev br0", address(253)))?;
        let hosts: Vec<Namespace> = (0..hosts).map(|_| Namespace::new()).collect::<Result<_>>()?;
        for (number, host) in hosts.iter().enumerate() {
            let (port, at) = (format!("port{number}"), switch.pid());
            let link = format!("link add {port} netns {at} type veth peer name eth0 netns {}", host.pid());
            shell::capture(Command::new("ip").args(link.split(' ')))?;
            switch.ip(&format!("link set {port} master br0 up"))?;
            host.ip("link set lo up")?;
            host.ip(&format!("addr add {}/24 dev eth0", address(number)))?;
            host.ip("link set eth0 up")?;
        }
        Ok(Self { hosts, switch })
    }

    /// A command that runs on a host.
    #[must_use]
    pub fn enter(&self, host: usize, program: impl Into<PathBuf>) -> Command {
        self.hosts[host].enter(program)
    }

    /// A command that runs on the same network, but on none of the hosts.
    #[must_use]
    pub fn outside(&self, program: impl Into<PathBuf>) -> Command {
        self.switch.enter(program)
    }

    pub(crate) fn switch_namespace(&self) -> PathBuf {
        format!("/proc/{}/ns/net", self.switch.pid()).into()
    }

    /// Plugs a host's cable into the switch, or pulls it out.
    ///
    /// # Errors
    /// When ip fails.
    pub fn plug(&self, host: usize, plugged: bool) -> Result<()> {
        self.switch.ip(&format!("link set port{host} {}", if plugged { "up" } else { "down" }))
    }

    /// The processes of a host, including descendants in their own namespaces.
    pub(crate) fn processes(&self, host: usize) -> Vec<u64> {
        let namespace = |pid: u64| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
        let holder = u64::from(self.hosts[host].pid());
        let Some(ours) = namespace(holder) else { return Vec::new() };
        let with_parent = |entry: std::fs::DirEntry| {
            let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
            Some((
                entry.file_name().to_str()?.parse().ok()?,
                stat.rsplit(") ").next()?.split(' ').nth(1)?.parse().ok()?,
            ))
        };
        let parents: BTreeMap<u64, u64> =
            std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(with_parent).collect();
        let lineage = |pid: u64| std::iter::successors(Some(pid), |pid| parents.get(pid).copied());
        let is_there = |pid: &u64| *pid != holder && lineage(*pid).any(|pid| namespace(pid).as_ref() == Some(&ours));
        parents.keys().copied().filter(is_there).collect()
    }

    /// Drops a host's packets: all of them, or those exchanged with `other`.
    ///
    /// # Errors
    /// When nft fails.
    pub fn cut(&self, host: usize, cut: Cut, other: Option<usize>) -> Result<()> {
        let peer = |side: &str| other.map_or(String::new(), |other| format!("ip {side} {} ", address(other)));
        let mut rules = vec![
            "add table ip cut".to_owned(),
            "add chain ip cut in { type filter hook input priority 0; }".to_owned(),
            "add chain ip cut out { type filter hook output priority 0; }".to_owned(),
        ];
        if cut != Cut::Outgoing {
            rules.push(format!("add rule ip cut in iifname eth0 {}counter drop", peer("saddr")));
        }
        if cut != Cut::Incoming {
            rules.push(format!("add rule ip cut out oifname eth0 {}counter drop", peer("daddr")));
        }
        self.nft(host, &rules.join("\n"))
    }

    /// Drops only the traffic between a host and this port on other hosts. Atomically replaces any earlier cut.
    ///
    /// # Errors
    /// When nft fails.
    pub fn cut_port(&self, host: usize, port: u16) -> Result<()> {
        let rules = [
            "add table ip cut",
            "delete table ip cut",
            "add table ip cut",
            "add chain ip cut in { type filter hook input priority 0; }",
            "add chain ip cut out { type filter hook output priority 0; }",
            &format!("add rule ip cut in iifname eth0 tcp sport {port} counter drop"),
            &format!("add rule ip cut out oifname eth0 tcp dport {port} counter drop"),
        ];
        self.nft(host, &rules.join("\n"))
    }

    /// The number of a host's packets dropped since it was cut.
    ///
    /// # Errors
    /// When nft fails.
    pub fn dropped(&self, host: usize) -> Result<u64> {
        let text = shell::capture(self.enter(host, nft()?).args(["-j", "list", "table", "ip", "cut"]))?;
        let table: serde_json::Value = serde_json::from_str(&text).context("nft printed no JSON")?;
        let rules = table["nftables"].as_array().into_iter().flatten().filter_map(|one| one["rule"]["expr"].as_array());
        Ok(rules.flatten().filter_map(|part| part["counter"]["packets"].as_u64()).sum())
    }

    /// Stops dropping a host's packets.
    ///
    /// # Errors
    /// When nft fails.
    pub fn heal(&self, host: usize) -> Result<()> {
        self.plug(host, true)?;
        self.nft(host, "add table ip cut\ndelete table ip cut")
    }

    fn nft(&self, host: usize, rules: &str) -> Result<()> {
        shell::capture(self.enter(host, nft()?).arg(rules)).map(|_| ())
    }
}

fn nft() -> Result<PathBuf> {
    shell::find_program("nft").context("nft is missing; Debian's package nftables has it")
}

/// The address of a host, by its number from 0.
#[must_use]
pub fn address(host: usize) -> Ipv4Addr {
    let [a, b, c] = SUBNET;
    Ipv4Addr::new(a, b, c, host as u8 + 1)
}

impl Namespace {
    pub(crate) fn new() -> Result<Self> {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "unshare", "--net", "sleep", "infinity"]);
        // Keep Ctrl-C away from this process, so that teardown can stop the namespace's processes first.
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null());
        let holder = command.spawn().context("cannot start `setpriv`; Debian's package util-linux has it")?;
        let namespace = Self { holder };
        let ours = std::fs::read_link("/proc/self/ns/net").context("this kernel has no network namespaces")?;
        let link = format!("/proc/{}/ns/net", namespace.pid());
        wait_for("a network namespace", Duration::from_secs(5), || {
            // The process enters its namespace only after two execs, so poll for it.
            let name = std::fs::read_to_string(format!("/proc/{}/comm", namespace.pid()))?;
            Ok((name.trim() == "sleep" && std::fs::read_link(&link)? != ours).then_some(()))
        })?;
        Ok(namespace)
    }

    fn pid(&self) -> u32 {
        self.holder.id()
    }

    pub(crate) fn enter(&self, program: impl Into<PathBuf>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/ns/net", self.pid())).arg("--").arg(program.into());
        command
    }

    pub(crate) fn ip(&self, args: &str) -> Result<()> {
        shell::capture(self.enter("ip").args(args.split(' '))).map(|_| ())
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
