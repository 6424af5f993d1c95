//! The logs of containers, and the labels that tell which file a line is from.

use super::*;

const TIME: &str = "2026-01-31T23:59:59.000000001Z";

/// Records of `stream:text`, in which a text that ends in `-` is partial.
fn records(format: &str, parts: &str) -> String {
    let record = |part: &str| {
        let (stream, text) = part.split_once(':').expect("a stream");
        let (tag, end) = if text.ends_with('-') { ("P", "") } else { ("F", "\\n") };
        match format {
            "cri" => format!("{TIME} std{stream} {tag} {text}\n"),
            _ => {
                format!(r#"{{"log":"{text}{end}","stream":"std{stream}","time":"{TIME}"}}"#) + "\n"
            }
        }
    };
    parts.split(' ').map(record).collect()
}

#[test]
fn partial_lines_are_joined_by_stream_across_rotations_and_restarts() {
    for format in ["cri", "docker"] {
        let keys = format!("format = {format:?}\npath_header = \"path\"\nrotate_wait = \"50ms\"");
        let rig = Rig::new("web.log", &keys);
        fs::create_dir(rig.path("pod")).expect("created");
        std::os::unix::fs::symlink("pod/0.log", rig.path("web.log")).expect("linked");
        let write = |parts| rig.append("pod/0.log", records(format, parts));
        let run_until = |count| {
            let daemon = rig.start();
            rig.wait_for(count);
            daemon.stop();
        };
        write("out:a- err:b- err:c out:d- err:e-");
        run_until(1);
        rig.rename("pod/0.log", "pod/0.log.20260101-000000");
        write("err:f err:g- out:h- err:i");
        run_until(3);
        siblings::compress(&rig, "pod/0.log.20260101-000000", "pod/0.log.20260101-000000.gz");
        write("out:j err:unfinished-");
        rig.append("pod/0.log", "no record\n");
        let daemon = rig.start();
        rig.wait_for(5);
        fs::remove_dir_all(rig.path("pod")).expect("removed");
        rig.expect(daemon, "b-c\ne-f\ng-i\na-d-h-j\nno record\nunfinished-\n");
        let joined = &rig.messages()[3];
        assert_eq!([joined.text("stream"), joined.text("time")], ["stdout", TIME]);
        assert!(joined.text("path").ends_with("/logs/web.log"));
    }
}

#[test]
fn the_last_words_of_a_container_arrive_once_although_its_log_stays() {
    let rig = Rig::new("job.log", "format = \"cri\"\nrotate_wait = \"50ms\"");
    rig.append("job.log", records("cri", "out:starting err:fatal-"));
    let daemon = rig.start();
    rig.wait_for(2);
    daemon.stop();
    rig.append("job.log", records("cri", "err:later"));
    rig.expect(rig.start(), "starting\nfatal-\nlater\n");
}

#[test]
fn a_joined_line_above_the_limit_is_refused_whole() {
    let keys = "format = \"cri\"\nmax_line_bytes = \"4B\"\n\
                routing.admission.on_admission_failure = \"drop\"";
    let rig = Rig::new("a.log", keys);
    rig.append("a.log", records("cri", "out:ab- out:cd- out:e out:a- out:bc"));
    let daemon = rig.start();
    routed(&daemon, "the refusal", |it| it["routing"]["rejected"]["too_large"] == 1);
    rig.expect(daemon, "a-bc\n");
}

#[test]
fn the_lines_of_a_file_can_stay_in_one_partition() {
    let keys = "partition_by = \"file\"\npath_header = \"path\"\nmax_batch_bytes = \"4KiB\"\n\
                routing.topic_defaults.partitions_count = 3";
    let rig = Rig::new("*.log", keys);
    (0..30).for_each(|number| rig.append(&format!("{number}.log"), lines(0..200)));
    let daemon = rig.start();
    routed(&daemon, "the lines", |it| it["messages"] == 6_000);
    daemon.stop();
    let paths = |all: &Vec<Got>| all.iter().map(|it| it.text("path").to_owned()).collect();
    let paths: Vec<BTreeSet<String>> =
        got_in(&*rig.pair.down, &rig.topic).iter().map(paths).collect();
    assert_eq!(paths.iter().map(BTreeSet::len).sum::<usize>(), 30);
    assert!(paths.iter().all(|it| it.len() < 30), "{paths:?}");
}
