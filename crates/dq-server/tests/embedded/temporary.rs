//! Tests of `Node::temporary`.

use dq_server::Node;

use crate::common::{connect, execute, in_own_process};

#[test]
fn nodes_are_ready_separate_and_leave_nothing() {
    in_own_process(|| {
        let directories = || std::env::temp_dir().read_dir().expect("listed").count();
        let [stopped, dropped] = [(); 2].map(|()| {
            let node = Node::temporary().expect("it starts");
            assert!(node.status().expect("it runs").leading);
            execute(&node.pool("d"), "CREATE TABLE t (x)");
            execute(&connect(&node), "INSERT INTO t VALUES (1)");
            node
        });
        assert_eq!(directories(), 2);
        stopped.clone().stop().expect("it stops");
        assert_eq!(directories(), 1);
        drop(dropped);
        assert_eq!(directories(), 0);
    });
}
