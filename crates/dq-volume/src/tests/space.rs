//! The space of deleted files.

use super::*;

#[test]
fn deleted_file_leaves_the_database_and_the_standby() {
    for is_old in [false, true] {
        let lab = Lab::new();
        let pragma = |name| {
            lab.pool
                .query_one::<i64>(&format!("PRAGMA {name}"), ())
                .unwrap()
        };
        let holder = lab.holder("a");
        let large = save(&holder, "large", &noise(3 << 20));
        save(&holder, "kept", &noise(200_000));
        assert_eq!(pragma("auto_vacuum"), 2);
        if is_old {
            // As release 0.3 made it.
            lab.sql("PRAGMA auto_vacuum = NONE; VACUUM");
            assert_eq!(pragma("auto_vacuum"), 0);
        }
        let (mut standby, copy) = (
            lab.standby("b"),
            lab.directory("b/.dq-volume").join(large.to_string()),
        );
        assert!(copy.exists() && pragma("page_count") > 800);

        holder
            .call(&timeout(), |files| files.remove((ROOT, b"large")))
            .unwrap();
        standby.catch_up().unwrap();
        assert!(!copy.exists());
        wait_until(|| pragma("page_count") < 300);
        save(&holder, "later", b"x");
        assert!(lab.export().unwrap() == list_copy(&holder));
    }
}
