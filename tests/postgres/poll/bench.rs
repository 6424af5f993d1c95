//! A small run of `tidegate bench poll`.

use crate::support::{Home, Postgres};

#[test]
fn the_benchmark_reports_all_three_sides() {
    Postgres::require();
    let arguments = ["bench", "poll", "--rows", "2000", "--runs", "1", "--sink", "null", "--json"];
    let (code, out, errors) = Home::new().run(&arguments);
    assert_eq!(code, 0, "{out}{errors}");
    let report: serde_json::Value = serde_json::from_str(&out).expect("JSON");
    for side in ["ours", "psql", "capture"] {
        assert!(report[side]["rows_per_second"].as_f64() > Some(0.0), "{report}");
    }
    assert!(report["ours"]["peak_memory_mib"].as_f64() > Some(0.0), "{report}");
}
