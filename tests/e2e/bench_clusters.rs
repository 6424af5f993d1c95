//! `tidegate bench relay` and `live` between the clusters of a configuration file, and `live`
//! without a link.

use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;
use tidegate::internals::{Process, Signal};
use tidegate::loopback::{Server, ServerOptions, ServerVersion};

use crate::bench::{number, report, scratch};
use crate::support::{eventually, when};

/// Two clusters of three nodes, each with a topic of its owner.
struct Site {
    clusters: [Vec<Server>; 2],
    dir: TempDir,
}

impl Site {
    fn start(version: ServerVersion) -> Site {
        let dir = scratch();
        let mut text = format!("[daemon]\nstate_dir = {:?}\n", dir.path().join("state"));
        let clusters = ["east", "west"].map(|key| {
            let options = ServerOptions { tokens: vec!["hush".into()], ..Default::default() };
            let nodes = Server::start_cluster(options, 3).expect("ports");
            nodes[0].control().set_server_version(version);
            nodes[0].control().create_topic("tidegate-bench-mine", "messages", 1);
            let follower = nodes[2].address();
            text += &format!("[clusters.{key}]\naddress = '{follower}'\ntoken = 'hush'\n");
            nodes
        });
        std::fs::write(dir.path().join("f.toml"), text).expect("a file");
        Site { clusters, dir }
    }

    fn flags(&self) -> String {
        let file = self.dir.path().join("f.toml");
        format!("--config {} --from east --to west --topics 3 --runs 1", file.display())
    }

    fn assert_unchanged(&self) {
        for nodes in &self.clusters {
            let own = ("tidegate-bench-mine".to_owned(), "messages".to_owned(), 0);
            assert_eq!(nodes[0].control().all_partitions(), [own]);
        }
        assert!(!self.dir.path().join("state").exists());
    }
}

#[test]
fn the_clusters_of_a_file_are_measured_and_left_as_they_were() {
    for version in [ServerVersion::V0_9, ServerVersion::V0_10] {
        let site = Site::start(version);
        for work in ["relay --messages 600 --record 10", "live --seconds 1 --rate 100"] {
            let report = report(&scratch(), &format!("{work} --sizes 10..300 {}", site.flags()));
            assert_eq!(report["machine"]["from"], "east");
            assert!(report.get("bottleneck").is_some(), "{report:#}");
            assert!(!report.to_string().contains("hush"), "{report:#}");
            site.assert_unchanged();
        }
    }
}

#[test]
fn a_signal_removes_the_stream_from_both_clusters() {
    let site = Site::start(ServerVersion::V0_9);
    let limit = Duration::from_secs(120);
    for work in ["relay --rate 10 --record 1", "live --seconds 600 --rate 10"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_tidegate"));
        command.args(format!("bench {work} {}", site.flags()).split(' '));
        let mut process = Process::spawn(command).expect("the binary");
        eventually(limit, "the benchmark's topics", || {
            assert!(process.try_wait().is_none(), "{}", process.last_lines(20));
            when(site.clusters[0][0].control().all_partitions().len() > 3)
        });
        process.signal(Signal::Term);
        assert_eq!(process.wait(limit).expect("an end").status.code(), Some(1));
        process.kill();
        let words = process.last_lines(20);
        assert!(words.contains("MB to east") && words.contains("interrupted"), "{words}");
        site.assert_unchanged();
    }
}

#[test]
fn the_cpu_time_of_upstream_is_measured_with_and_without_the_mirror() {
    let report = report(&scratch(), "live --no-link --topics 2 --sends 50 --seconds 1 --runs 1");
    for name in ["upstream_cpu_percent", "upstream_cpu_percent_without_mirror"] {
        assert!(number(&report[name]) > 0.0, "{report:#}");
    }
    assert!(report["link_bytes_per_message"].is_null(), "{report:#}");
}
