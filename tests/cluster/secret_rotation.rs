//! The secrets that nodes share are replaced one node at a time, as the manual describes.

use muster_tests::links::{LinkNode, Links, both_up};
use muster_tests::redis::Server;

use super::{check_both_ways, metric};

const OLD: &str = "the-old-secret-of-thirty-two-bytes";
const NEW: &str = "the-new-secret-of-thirty-two-bytes";

/// The secrets of one node. An empty variable counts as unset.
#[derive(Clone, Copy)]
struct Secrets {
    current: &'static str,
    secondary: &'static str,
}

fn start(links: &Links, name: &str, redis_url: &str, secrets: Secrets) -> LinkNode {
    let current = format!("MUSTER_CLUSTER_SECRET={}", secrets.current);
    let secondary = format!("MUSTER_CLUSTER_SECONDARY_SECRET={}", secrets.secondary);
    let settings = [
        format!("cluster.node={name}"),
        format!("cluster.redis_url={redis_url}"),
        "cluster.transport=redis".to_owned(),
    ];
    links.start(name, &["env", &current, &secondary], &settings)
}

fn check_linked(a: &mut LinkNode, b: &mut LinkNode) {
    both_up(a, b);
    check_both_ways(a, b);
    for node in [a, b] {
        let forged = "muster_cluster_redis_refused_total{reason=\"forged\"}";
        assert_eq!(metric(node, forged), 0);
    }
}

#[test]
fn nodes_hear_each_other_through_redis_at_every_step_of_a_rotation() {
    let redis = Server::start();
    let url = redis.url();
    let links = Links::new();
    let [before, steps @ ..] = [(OLD, ""), (OLD, NEW), (NEW, OLD), (NEW, "")]
        .map(|(current, secondary)| Secrets { current, secondary });
    let [mut a, mut b] = ["a", "b"].map(|name| start(&links, name, &url, before));
    check_linked(&mut a, &mut b);

    for secrets in steps {
        a.kill();
        a = start(&links, "a", &url, secrets);
        check_linked(&mut a, &mut b);

        b.kill();
        b = start(&links, "b", &url, secrets);
        check_linked(&mut a, &mut b);
    }
}

#[test]
fn a_short_secondary_secret_is_refused() {
    let secrets = Secrets {
        current: OLD,
        secondary: "short",
    };
    let links = Links::new();
    let mut node = start(&links, "a", "redis://127.0.0.1:1", secrets);
    let error = node.next("failed")["error"].to_string();
    assert!(error.contains("MUSTER_CLUSTER_SECONDARY_SECRET"), "{error}");
}

#[test]
fn nodes_with_certificates_of_two_authorities_link_directly_while_both_are_trusted() {
    let links = Links::new();
    let folder = links.folder();
    let mut authorities = String::new();
    for name in ["a", "b"] {
        links.certificates(&folder.join(name), &[name]);
        authorities += &std::fs::read_to_string(folder.join(name).join("ca.pem")).unwrap();
    }
    std::fs::write(folder.join("both.pem"), authorities).unwrap();

    let folder = folder.display();
    let [mut a, mut b] = ["a", "b"].map(|name| {
        let mut settings = links.settings(name, &["a", "b"]);
        settings.extend([
            format!("cluster.ca={folder}/both.pem"),
            format!("cluster.certificate={folder}/{name}/{name}.pem"),
            format!("cluster.key={folder}/{name}/{name}-key.pem"),
        ]);
        links.start(name, &[], &settings)
    });
    both_up(&mut a, &mut b);
    check_both_ways(&mut a, &mut b);
}
