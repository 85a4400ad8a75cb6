//! What is printed and saved when a scenario fails.

use std::process::Command;

use anyhow::Result;
use cairn_tests::{output, root};

use super::Kube;
use super::host::CONTROL_PLANE;

/// Seconds for each command. The cluster may be in any state.
const TIMEOUT: &str = "15";
const PRINTED_LINES: usize = 45;

/// The program, its arguments, the file for its output, and whether the end of that is printed.
const QUERIES: &[(&str, &str, &str, bool)] = &[
    ("kubectl", "get nodes,pvc,volumeattachments,pdb --all-namespaces", "objects.txt", true),
    ("kubectl", "get pods --all-namespaces -o wide", "pods.txt", true),
    ("kubectl", "events --all-namespaces --types=Warning", "warnings.txt", true),
    ("cairn", "status", "status.txt", true),
    ("kubectl", "events --all-namespaces", "events.txt", false),
    (
        "kubectl",
        "get nodes,pods,pvc,pv,volumeattachments,csinodes,pdb,cm,ds,sts,deploy -A -o yaml",
        "objects.yaml",
        false,
    ),
];

impl Kube {
    /// Prints the cluster's state, and saves it with all logs in `target/kubernetes/NAME`.
    pub(super) fn diagnose(&self, name: &str) -> Result<()> {
        let folder = root().join("target/kubernetes").join(name);
        let _ = std::fs::remove_dir_all(&folder);
        std::fs::create_dir_all(&folder)?;
        for (program, line, file, printed) in QUERIES {
            let text = self.query(program, line)?;
            std::fs::write(folder.join(file), &text)?;
            if *printed {
                println!("\n$ {program} {line}");
                let skipped = text.lines().count().saturating_sub(PRINTED_LINES);
                text.lines().skip(skipped).for_each(|line| println!("{line:.300}"));
            }
        }
        std::fs::write(folder.join("members.txt"), self.member_views()?)?;
        let hosts = self.nodes().into_iter().chain([CONTROL_PLANE.to_owned()]);
        let logs = hosts.map(|host| (self.dir.join(&host).join("log"), host));
        for (from, name) in logs.chain([(self.dir.join("writers"), "writers".to_owned())]) {
            // Files come and go while they are copied.
            output(Command::new("cp").arg("-r").arg(from).arg(folder.join(name)))?;
        }
        println!("\nThe logs of all pods, nodes and the control plane are in {}", folder.display());
        Ok(())
    }

    /// Daemons announce themselves and their conditions to each metadata member separately, so the members can disagree.
    fn member_views(&self) -> Result<String> {
        let mut views = Vec::new();
        for member in self.meta_addresses().unwrap_or_default() {
            for command in ["health detail", "upgrade status"] {
                let line = format!("{command} --meta={member}");
                views.push(format!("$ cairn {line}\n{}", self.query("cairn", &line)?));
            }
        }
        Ok(views.join("\n"))
    }

    fn query(&self, program: &str, line: &str) -> Result<String> {
        let answer = output(Command::new(self.dir.join(program)).args(line.split(' ')).env("LIMIT", TIMEOUT))?;
        Ok(String::from_utf8_lossy(&[answer.stdout, answer.stderr].concat()).into_owned())
    }
}
