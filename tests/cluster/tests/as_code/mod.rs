//! The real `tofu`, `ansible-playbook` and `pwsh` run the manual's examples against two sites.

mod address_filter;
mod ansible;
mod definitions;
mod plans;
mod reach;
mod terraform;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site};
use bellwether_cluster_tests::dr::{EAST, Pair, WEST};
use bellwether_cluster_tests::wan::Shape;
use bellwether_cluster_tests::{Options, tool};
use bellwether_test_support::own_network;
use serde_json::json;
use tokio::process::Command;

const CMDLINE: &str = "agent=1 tick_ms=100 mem_mib=1 dirty_mib_s=0 verify_mib_s=1 journal_ms=500";

fn source(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// The first code block after a heading of a how-to.
fn example(page: &str, heading: &str) -> Result<String> {
    let text = fs::read_to_string(source(&format!("docs/howto/{page}.md")))?;
    let block = text.split_once(heading).and_then(|it| it.1.split("```").nth(1)?.split_once('\n'));
    Ok(block.context("the page has no such example")?.1.to_owned())
}

/// An administrator's machine, and the two sites.
struct Desk {
    pair: Pair,
    home: PathBuf,
    token: String,
}

fn at_a_desk(test: &str, body: impl AsyncFnOnce(&mut Desk) -> Result<()>) {
    let run = async {
        let options = |nodes| Options { manage_networks: false, ..Options::patient(nodes) };
        let pair = Pair::start([options(3), options(1)], Shape::NEAR).await?;
        let east = &pair.sites[EAST];
        east.add_repository("main", &east.repository()).await?;
        let (home, token) =
            (east.cluster.root().join("home"), east.cluster.token("desk", "admin").await?);
        fs::create_dir_all(home.join(".ssh"))?;
        fs::write(home.join("debian.raw"), vec![0; 4 << 20])?;
        let mut desk = Desk { pair, home, token };
        body(&mut desk).await?;
        desk.pair.finish()
    };
    own_network::in_a_network_of_its_own(test, || {
        own_network::run(std::process::Command::new("ip").args(["link", "set", "lo", "up"]));
        tokio::runtime::Runtime::new().expect("a runtime").block_on(run).expect("the test passes");
    });
}

/// Runs a command, and checks its exit code and a text in its output.
async fn expect(command: &mut Command, code: i32, text: &str) -> Result<String> {
    let output = tokio::time::timeout(5 * SOON, command.output()).await??;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    let has_text = Vec::from_iter(printed.split_whitespace()).join(" ").contains(text);
    let words = Vec::from_iter(command.as_std().get_args());
    ensure!(
        output.status.code() == Some(code) && has_text,
        "{words:?} should say `{text}`; {}:\n{printed}",
        output.status
    );
    Ok(printed)
}

impl Desk {
    fn east(&self) -> &Site {
        &self.pair.sites[EAST]
    }

    fn servers(&self, site: usize) -> Vec<String> {
        self.pair.cluster(site).nodes().iter().map(|node| node.web_url()).collect()
    }

    fn command(&self, line: &str) -> Result<Command> {
        let mut words = line.split(' ');
        let mut command = Command::new(tool(words.next().unwrap_or_default())?);
        command
            .args(words)
            .current_dir(&self.home)
            .stdin(std::process::Stdio::null())
            .kill_on_drop(true);
        command.env_clear().envs([
            ("PATH", "/usr/bin:/bin"),
            ("LANG", "C.UTF-8"),
            ("TF_CLI_ARGS", "-no-color"),
        ]);
        command.env("HOME", &self.home).env("BELLWETHER_CA_FILE", self.east().cluster.ca_file());
        command
            .env("BELLWETHER_SERVERS", self.servers(EAST).join(","))
            .env("BELLWETHER_TOKEN", &self.token);
        command.env("ANSIBLE_COLLECTIONS_PATH", source("")).env("ANSIBLE_REMOTE_TEMP", &self.home);
        Ok(command)
    }

    async fn run(&self, line: &str, code: i32, text: &str) -> Result<String> {
        expect(&mut self.command(line)?, code, text).await
    }

    fn edit(&self, file: &str, from: &str, to: &str) -> Result<()> {
        let text = fs::read_to_string(self.home.join(file))?;
        ensure!(text.contains(from), "{file} lacks {from}");
        Ok(fs::write(self.home.join(file), text.replace(from, to))?)
    }

    /// Checks that a wrong token and a viewer are refused.
    async fn refuses_strangers(&self, line: &str, code: i32) -> Result<()> {
        let viewer = self.east().cluster.token("viewer", "viewer").await?;
        for (token, text) in [("wrong", "token"), (&viewer, "permission")] {
            expect(self.command(line)?.env("BELLWETHER_TOKEN", token), code, text).await?;
        }
        Ok(())
    }

    /// Runs a command that must succeed, and kills the leader in its first task.
    async fn through_a_kill(
        &mut self,
        site: usize,
        mut command: Command,
        text: &str,
    ) -> Result<()> {
        let cluster = &mut self.pair.sites[site].cluster;
        let hold = cluster.failpoints()?.hold("task.begun")?;
        let kill = async {
            hold.wait_reached(3 * SOON).await?;
            let leader = cluster.leader().await?;
            cluster.node(leader).kill_controller();
            drop(hold);
            cluster.ensure_running()
        };
        tokio::try_join!(expect(&mut command, 0, text), kill)?;
        cluster.wait_whole().await
    }

    async fn count(&self, noun: &str) -> Result<usize> {
        Ok(self.east().bell(&format!("{noun} list")).await?.as_array().context("no list")?.len())
    }
}

#[test]
fn with_servers_powershell_runs_two_sites() {
    at_a_desk("with_servers_powershell_runs_two_sites", async |desk| {
        for number in 1..=3 {
            desk.pair.sites[EAST]
                .cluster
                .node(number)
                .add_agent_settings("[commands.nothing]\nargv = ['true']\n")?;
        }
        let db = desk.pair.run(&desk.pair.guest("db", 0)?).await?;
        fs::write(desk.home.join("example.ps1"), example("powershell", "## Replicate")?)?;
        let tokens = [desk.token.clone(), desk.pair.cluster(WEST).token("desk", "admin").await?];
        let sites = [EAST, WEST].map(|it| json!({ "Server": desk.servers(it), "Token": tokens[it], "CaFile": desk.pair.cluster(it).ca_file() }));
        let mut pwsh = desk.command("pwsh -NoProfile -NonInteractive -File")?;
        pwsh.arg(source("powershell/tests/Sites.Tests.ps1"))
            .arg("./example.ps1")
            .env("SITES", json!(sites).to_string());
        desk.through_a_kill(WEST, pwsh, "ok: the cluster is maintained").await?;
        db.writes().await
    });
}
