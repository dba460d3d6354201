//! What the callers ask of LXD.

use std::io;

use serde_json::{Value, json};

use super::api::{Api, Call};
use super::cluster::member_name;

/// The most callers that a load has on one member.
const CALLERS: usize = 4;

/// The names of the objects that loads create begin with this.
const TEMPORARY: &str = "temporary";

#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) label: &'static str,
    /// On the leader, and on each follower.
    pub(super) callers: [usize; 3],
    pub(super) writes: bool,
    /// Returns the calls that a caller makes one after another, and then again with a new serial number.
    pub(super) calls: fn(Caller, serial: u64) -> Vec<Call>,
}

#[derive(Clone, Copy)]
pub(super) struct Caller {
    pub(super) member: usize,
    /// Its position among the member's callers.
    pub(super) number: usize,
}

pub(super) const LOADS: [Load; 5] = [
    Load {
        label: "Profiles, 12 callers",
        callers: [CALLERS; 3],
        writes: true,
        calls: profile,
    },
    Load {
        // A creation takes so long that more callers would finish little else within a turn.
        label: "Instances, 3 callers",
        callers: [1; 3],
        writes: true,
        calls: instance,
    },
    Load {
        label: "Projects, 12 callers",
        callers: [CALLERS; 3],
        writes: true,
        calls: project,
    },
    Load {
        label: "Reads, 12 callers",
        callers: [CALLERS; 3],
        writes: false,
        calls: |_, _| vec![Call::new("GET", "/1.0/profiles/default")],
    },
    Load {
        label: "Profiles, one caller on a follower",
        callers: [0, 1, 0],
        writes: true,
        calls: profile,
    },
];

impl Caller {
    fn project(self) -> String {
        format!("project-{}-{}", self.member, self.number)
    }
}

fn config(revision: u64) -> Value {
    json!({"user.revision": revision.to_string(), "user.notes": "n".repeat(200)})
}

fn profile(_: Caller, serial: u64) -> Vec<Call> {
    let name = format!("{TEMPORARY}-{serial}");
    let path = format!("/1.0/profiles/{name}");
    vec![
        Call::new("POST", "/1.0/profiles").with(json!({"name": name, "config": config(1)})),
        Call::new("PATCH", &path).with(json!({"config": config(2)})),
        Call::new("DELETE", path),
    ]
}

/// The instance is an empty container on the caller's own member, and never runs.
fn instance(caller: Caller, serial: u64) -> Vec<Call> {
    let name = format!("{TEMPORARY}-{serial}");
    let path = format!("/1.0/instances/{name}");
    let collection = format!("/1.0/instances?target={}", member_name(caller.member));
    // The daemon's user namespace has no ids to give to a container.
    let mut first = config(1);
    first["security.privileged"] = "true".into();
    let new = json!({"name": name, "source": {"type": "none"}, "config": first});
    vec![
        Call::new("POST", collection).with(new),
        Call::new("PATCH", &path).with(json!({"config": config(2)})),
        Call::new("POST", format!("{path}/snapshots")).with(json!({"name": "snapshot"})),
        Call::new("DELETE", path),
    ]
}

/// An edit has to repeat the features, or LXD takes them for changed.
fn project_config(revision: u64) -> Value {
    let mut config = config(revision);
    for feature in ["images", "profiles", "storage.volumes"] {
        config[format!("features.{feature}")] = "false".into();
    }
    config
}

/// Each caller edits its own project. In LXD 5.0 the edits conflict all the same, because each reads every project.
fn project(caller: Caller, serial: u64) -> Vec<Call> {
    let path = format!("/1.0/projects/{}", caller.project());
    vec![Call::new("PUT", path).with(json!({"config": project_config(serial)}))]
}

/// Creates what the loads expect to find.
pub(super) fn prepare(api: &Api) -> io::Result<()> {
    for member in 0..3 {
        for number in 0..CALLERS {
            let name = Caller { member, number }.project();
            let new = json!({"name": name, "config": project_config(0)});
            api.call(&Call::new("POST", "/1.0/projects").with(new))?;
        }
    }
    Ok(())
}

/// Returns the calls that delete what callers had created when their load ended.
pub(super) fn leftovers(api: &Api) -> io::Result<Vec<Call>> {
    let mut deletions = Vec::new();
    for collection in ["/1.0/instances", "/1.0/profiles"] {
        let paths = api.call(&Call::new("GET", collection))?;
        let paths = paths.as_array().into_iter().flatten();
        let paths = paths.filter_map(Value::as_str);
        let temporary = paths.filter(|it| it.starts_with(&format!("{collection}/{TEMPORARY}")));
        deletions.extend(temporary.map(|path| Call::new("DELETE", path)));
    }
    Ok(deletions)
}
