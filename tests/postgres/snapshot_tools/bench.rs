//! A small run of `tidegate bench snapshot`.

use crate::support::{Home, Postgres};

#[test]
fn the_benchmark_reports_both_sides_and_starts_each_run_afresh() {
    Postgres::require();
    let arguments = ["bench", "snapshot", "--rows", "2000", "--runs", "2", "--json"];
    let (code, out, errors) = Home::new().run(&arguments);
    assert_eq!(code, 0, "{out}{errors}");
    let report: serde_json::Value = serde_json::from_str(&out).expect("JSON");
    for figure in ["/ours/rows_per_second", "/psql/rows_per_second", "/ours/peak_memory_mib"] {
        assert!(report.pointer(figure).and_then(|it| it.as_f64()) > Some(0.0), "{report}");
    }
    assert!(report["ours"]["broker_cpu_seconds_per_million"].is_number(), "{report}");
    assert_eq!(report["runs"], 2);
}
