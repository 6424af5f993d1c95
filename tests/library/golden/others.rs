//! Recorded requests of other clients that Tidegate encodes differently or never sends.

const IDS: &str = "numeric ids, Tidegate addresses by name";
pub const STAMP: &str = "no request checksum, Tidegate stamps metadata operations";
const NAME: &str = "another client's name and version";

/// Requests Tidegate also makes, but not with these bytes.
pub const DIFFERENT: &[(&str, &[&str])] = &[
    ("raw_005_c1_req_op1", &[NAME, STAMP]),
    ("raw_009_c1_req_op1", &[NAME, STAMP]),
    ("raw_013_c1_req_op128", &[STAMP]),
    ("raw_015_c1_req_op128", &[STAMP]),
    ("raw_017_c1_req_op132", &[STAMP]),
    ("raw_019_c1_req_op132", &[STAMP]),
    ("raw_021_c1_req_op132", &[IDS, STAMP]),
    ("raw_023_c1_req_op132", &[STAMP]),
    ("raw_033_c1_req_nr100", &[IDS]),
    ("raw_035_c1_req_op160", &[IDS]),
    ("raw_039_c1_req_op160", &[IDS]),
    ("raw_043_c1_req_op160", &[IDS]),
    ("raw_045_c1_req_nr100", &[IDS]),
    ("raw_047_c1_req_nr100", &[IDS]),
    ("raw_049_c1_req_nr100", &[IDS]),
    ("raw_053_c1_req_nr100", &[IDS]),
    ("raw_055_c1_req_nr100", &[IDS]),
    ("raw_057_c1_req_nr100", &[IDS]),
    ("raw_087_c1_req_op136", &[IDS, STAMP]),
    ("raw_101_c1_req_op3", &[STAMP]),
    ("raw_103_c1_req_op128", &[STAMP]),
    ("sdk_001_c1_req_op1", &[NAME]),
];

/// Kinds of request Tidegate never makes: other consumers, groups, deletes, probes.
pub const NOT_OURS: &[&str] = &[
    "raw_007_c1_req_op1",   // announces another protocol version
    "raw_041_c1_req_op160", // partition by key
    "raw_051_c1_req_nr100", // poll next with auto-commit
    "raw_059_c1_req_op161",
    "raw_061_c1_req_nr120",
    "raw_063_c1_req_op161",
    "raw_065_c1_req_nr120",
    "raw_067_c1_req_op139",
    "raw_069_c1_req_op148",
    "raw_071_c1_req_nr606",
    "raw_073_c1_req_nr100", // poll as a group
    "raw_075_c1_req_op161",
    "raw_077_c1_req_nr120",
    "raw_079_c1_req_op149",
    "raw_081_c1_req_nr100", // poll as a group
    "raw_083_c1_req_op162",
    "raw_085_c1_req_op162",
    "raw_089_c1_req_nr102",
    "raw_091_c1_req_nr9999",
    "raw_093_c1_req_nr20",
    "raw_097_c1_req_op134",
    "raw_099_c1_req_op130",
    "sdk_023_c1_req_nr100", // poll next with auto-commit
    "sdk_025_c1_req_op161",
    "sdk_027_c1_req_nr120",
    "sdk_029_c1_req_op139",
    "sdk_031_c1_req_op148",
    "sdk_033_c1_req_nr606",
    "sdk_035_c1_req_nr100", // poll as a group
];
