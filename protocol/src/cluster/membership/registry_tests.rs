//! Runs several nodes' memberships against a simulated network and simulated databases.

use super::*;

const TIMING: LivenessTimeouts = LivenessTimeouts {
    heartbeat_ms: 1_000,
    suspect_after_ms: 3_000,
    down_after_ms: 5_000,
};
const STEP_MS: u64 = 100;

struct SimulatedNode {
    membership: ClusterMembership,
    /// The index of the node's database, or `None` while the node cannot reach any.
    database: Option<usize>,
    renew_at_ms: u64,
    heartbeat_at_ms: u64,
}

/// Each row has the time at which it was written.
type Database = BTreeMap<NodeKey, (Registration, u64)>;

#[derive(Default)]
struct Simulation {
    now_ms: u64,
    nodes: BTreeMap<char, SimulatedNode>,
    databases: [Database; 2],
    /// The pairs of a sender and a receiver between which frames are lost.
    cuts: BTreeSet<(char, char)>,
}

impl Simulation {
    /// Starts the nodes one after the other, so that their timers differ.
    fn with(names: &str) -> Self {
        let mut simulation = Self::default();
        for name in names.chars() {
            simulation.run(700);
            simulation.start(name, 0);
        }
        simulation.run(5_000);
        assert_eq!(simulation.working(), names);
        simulation
    }

    fn start(&mut self, name: char, database: usize) {
        let key = NodeKey {
            name: name.to_string().into(),
            incarnation: self.now_ms + 1,
        };
        let node = SimulatedNode {
            membership: ClusterMembership::new(key, TIMING, 16),
            database: Some(database),
            renew_at_ms: 0,
            heartbeat_at_ms: 0,
        };
        self.nodes.insert(name, node);
    }

    fn node(&mut self, name: char) -> &mut SimulatedNode {
        self.nodes.get_mut(&name).unwrap()
    }

    fn connect(&mut self, names: &str, database: Option<usize>) {
        for name in names.chars() {
            self.node(name).database = database;
        }
    }

    fn cut(&mut self, left: &str, right: &str) {
        for one in left.chars() {
            for other in right.chars() {
                self.cuts.extend([(one, other), (other, one)]);
            }
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / STEP_MS {
            self.now_ms += STEP_MS;
            let names: Vec<char> = self.nodes.keys().copied().collect();
            for name in &names {
                self.renew(*name);
            }
            for name in &names {
                self.tick(*name);
            }
        }
    }

    /// Runs, and asserts that these nodes and no others work at every step.
    fn run_with_working(&mut self, ms: u64, names: &str) {
        for _ in 0..ms / STEP_MS {
            self.run(STEP_MS);
            assert_eq!(self.working(), names, "at {} ms", self.now_ms);
        }
    }

    fn renew(&mut self, name: char) {
        let now_ms = self.now_ms;
        let node = self.nodes.get_mut(&name).unwrap();
        let Some(index) = node.database.filter(|_| now_ms >= node.renew_at_ms) else {
            return;
        };
        let database = &mut self.databases[index];

        let registration = node.membership.begin_renewal(now_ms);
        database.insert(registration.key.clone(), (registration, now_ms));
        let rows = database.values().map(|(registration, at_ms)| RegistryRow {
            registration: registration.clone(),
            age_ms: now_ms - at_ms,
        });
        node.membership.finish_renewal(rows.collect(), now_ms);
        node.renew_at_ms = now_ms + node.membership.renewal_pause_ms(now_ms);
    }

    fn tick(&mut self, name: char) {
        let now_ms = self.now_ms;
        let node = self.node(name);
        let peers: Vec<SmolStr> = node.membership.peers.keys().cloned().collect();
        for peer in peers {
            node.membership.tick(&peer, now_ms);
        }

        if node.membership.update_standing(now_ms).is_some() {
            node.renew_at_ms = 0;
            node.heartbeat_at_ms = 0;
        }
        if now_ms >= node.heartbeat_at_ms {
            node.heartbeat_at_ms = now_ms + TIMING.heartbeat_ms;
            let receivers: Vec<char> = self.nodes.keys().copied().collect();
            for receiver in receivers {
                self.send_heartbeat(name, receiver);
            }
        }
    }

    fn send_heartbeat(&mut self, sender: char, receiver: char) {
        if sender == receiver || self.cuts.contains(&(sender, receiver)) {
            return;
        }

        // A node addresses frames only to the processes that it has admitted.
        let sender_admits = self.admits(sender, receiver);
        if !(self.admits(receiver, sender) && sender_admits) {
            return;
        }

        let membership = &self.nodes[&sender].membership;
        let report = LivenessReport {
            key: membership.me.clone(),
            draining: false,
            goodbye: false,
            cannot_work: membership.standing() != Standing::Working,
            renewal: membership.stored_renewal(),
            sightings: None,
        };
        let now_ms = self.now_ms;
        let membership = &mut self.node(receiver).membership;
        membership.record_frame(&report, now_ms).unwrap();
    }

    fn admits(&mut self, name: char, other: char) -> bool {
        let now_ms = self.now_ms;
        let key = self.nodes[&other].membership.me.clone();
        let node = self.node(name);
        let admission = node.membership.check_admission(&key, now_ms);
        let is_undecided = admission == Err(AdmissionError::RegistrationUnknown);
        if is_undecided && node.membership.begin_lookup(&key, now_ms) {
            node.renew_at_ms = 0;
        }
        admission.is_ok()
    }

    fn names_where(&self, holds: impl Fn(&ClusterMembership) -> bool) -> String {
        let nodes = self
            .nodes
            .iter()
            .filter(|(_, node)| holds(&node.membership));
        nodes.map(|(name, _)| name).collect()
    }

    fn working(&self) -> String {
        self.names_where(|membership| membership.standing() == Standing::Working)
    }

    fn cut_off(&self) -> String {
        self.names_where(ClusterMembership::is_cut_off)
    }

    /// Returns the nodes that may become owners, in the view of one node.
    fn owners_seen_by(&self, name: char) -> String {
        let members = self.nodes[&name].membership.members();
        let owners = members.nodes.iter().filter(|member| member.can_work);
        let owners = owners.filter(|_| !members.isolated);
        owners.map(|member| member.key.name.as_str()).collect()
    }
}

#[test]
fn nodes_that_start_together_from_nothing_all_work_within_two_seconds() {
    let mut cluster = Simulation::default();
    for name in "abc".chars() {
        cluster.start(name, 0);
    }
    cluster.run(2_000);
    assert_eq!(cluster.working(), "abc");
    assert_eq!(cluster.owners_seen_by('c'), "abc");
}

#[test]
fn of_new_nodes_that_cannot_link_exactly_one_works() {
    let mut cluster = Simulation::default();
    cluster.cut("abc", "abc");
    for name in "abc".chars() {
        cluster.start(name, 0);
    }
    cluster.run(500);
    cluster.run_with_working(20_000, "a");
    assert_eq!(cluster.owners_seen_by('a'), "a");
    assert_eq!(cluster.cut_off(), "abc");
}

#[test]
fn the_first_node_works_although_its_configured_peers_do_not_exist() {
    let mut cluster = Simulation::default();
    cluster.start('a', 0);
    cluster.node('a').membership.set_unresponsive_addresses(2);
    cluster.run(300);
    assert_eq!(cluster.owners_seen_by('a'), "a");
}

#[test]
fn a_node_that_restarts_alone_after_all_were_killed_works() {
    let mut cluster = Simulation::with("abc");
    cluster.nodes.clear();
    cluster.start('b', 0);
    cluster.run(11_000);
    assert_eq!(cluster.owners_seen_by('b'), "b");
}

#[test]
fn new_nodes_that_cannot_link_never_work_even_if_they_are_more() {
    let mut cluster = Simulation::with("a");
    cluster.cut("a", "bc");
    cluster.start('b', 0);
    cluster.start('c', 0);
    cluster.run_with_working(30_000, "a");
    assert_eq!(cluster.node('b').membership.standing(), Standing::Unlinked);
    assert_eq!(cluster.owners_seen_by('a'), "a");
    assert_eq!(cluster.owners_seen_by('b'), "");

    cluster.nodes.remove(&'a');
    cluster.run(13_000);
    assert_eq!(cluster.working(), "bc");
}

#[test]
fn a_new_node_waits_for_every_living_node_but_not_for_a_dead_one() {
    let mut cluster = Simulation::with("ab");
    cluster.cut("b", "c");
    cluster.start('c', 0);
    cluster.run_with_working(20_000, "ab");
    assert_eq!(cluster.owners_seen_by('a'), "ab");

    cluster.nodes.remove(&'b');
    cluster.run(7_000);
    assert_eq!(cluster.working(), "ac");
}

#[test]
fn a_node_that_alone_loses_the_database_owns_nothing_until_it_is_back() {
    let mut cluster = Simulation::with("abc");
    cluster.connect("a", None);
    cluster.run(12_000);
    cluster.run_with_working(90_000, "bc");
    for name in "abc".chars() {
        assert_eq!(cluster.owners_seen_by(name), "bc");
    }

    cluster.connect("a", Some(0));
    cluster.run(1_000);
    assert_eq!(cluster.owners_seen_by('b'), "abc");
}

#[test]
fn an_outage_of_the_database_stops_no_node_even_if_they_reconnect_at_different_times() {
    let mut cluster = Simulation::with("abc");
    cluster.connect("abc", None);
    cluster.run_with_working(120_000, "abc");
    for name in ["b", "c", "a"] {
        cluster.connect(name, Some(0));
        cluster.run_with_working(1_400, "abc");
    }
    cluster.run_with_working(20_000, "abc");
    assert_eq!(cluster.owners_seen_by('a'), "abc");
}

#[test]
fn a_node_without_the_database_returns_when_the_others_lose_it_too() {
    let mut cluster = Simulation::with("abc");
    cluster.connect("a", None);
    cluster.run(15_000);
    cluster.connect("bc", None);
    cluster.run(10_000);
    assert_eq!(cluster.working(), "abc");
}

#[test]
fn a_node_that_loses_its_whole_network_stops() {
    let mut cluster = Simulation::with("abc");
    cluster.connect("a", None);
    cluster.cut("a", "bc");
    cluster.run(9_000);
    cluster.run_with_working(60_000, "bc");

    cluster.connect("a", Some(0));
    cluster.cuts.clear();
    cluster.run(6_000);
    assert_eq!(cluster.owners_seen_by('b'), "abc");
}

#[test]
fn the_smaller_or_younger_side_of_a_split_stops_and_the_other_never_does() {
    let splits = [
        ("abc", "bc", "a"),
        ("ab", "a", "b"),
        ("abcd", "ad", "bc"),
        ("abcde", "cde", "ab"),
    ];
    for (all, winners, losers) in splits {
        for delay_ms in (0..2_000).step_by(300) {
            let mut cluster = Simulation::with(all);
            cluster.run(delay_ms);
            cluster.cut(winners, losers);
            for _ in 0..150 {
                cluster.run(STEP_MS);
                assert!(winners.chars().all(|name| cluster.working().contains(name)));
            }

            cluster.run_with_working(10_000, winners);
            assert!(losers.chars().all(|name| cluster.cut_off().contains(name)));
            for name in winners.chars() {
                assert_eq!(cluster.owners_seen_by(name), winners);
            }

            cluster.cuts.clear();
            cluster.run(6_000);
            assert_eq!(cluster.working(), all);
            assert_eq!(cluster.cut_off(), "");
        }
    }
}

#[test]
fn a_node_that_hears_the_others_but_is_not_heard_stops() {
    let mut cluster = Simulation::with("abc");
    cluster.cuts.extend([('a', 'b'), ('a', 'c')]);
    cluster.run(17_000);
    assert_eq!(cluster.working(), "bc");
    assert_eq!(cluster.cut_off(), "a");
}

#[test]
fn no_node_stops_if_one_link_or_every_link_breaks() {
    let mut cluster = Simulation::with("abc");
    cluster.cut("a", "c");
    cluster.run_with_working(30_000, "abc");

    for delay_ms in (0..2_000).step_by(300) {
        let mut cluster = Simulation::with("abc");
        cluster.run(delay_ms);
        cluster.cut("abc", "abc");
        cluster.run_with_working(30_000, "abc");
        assert_eq!(cluster.cut_off(), "abc");
    }
}

#[test]
fn dead_nodes_are_forgotten_and_the_last_node_goes_on() {
    let mut cluster = Simulation::with("abc");
    cluster.nodes.retain(|name, _| *name == 'c');
    cluster.run_with_working(12_000, "c");
    assert_eq!(cluster.owners_seen_by('c'), "c");
    assert_eq!(cluster.cut_off(), "");

    cluster.run(21_000);
    assert_eq!(cluster.node('c').membership.peers().count(), 0);
}

#[test]
fn a_node_that_has_left_is_not_taken_for_one_on_another_database() {
    let mut cluster = Simulation::with("abc");
    let key = cluster.nodes.remove(&'c').unwrap().membership.me;
    let goodbye = LivenessReport {
        key: key.clone(),
        draining: true,
        goodbye: true,
        cannot_work: true,
        renewal: None,
        sightings: None,
    };
    let now_ms = cluster.now_ms;
    cluster
        .node('a')
        .membership
        .record_frame(&goodbye, now_ms)
        .unwrap();
    cluster.databases[0].remove(&key);
    cluster.run(3_000);

    let admission = cluster.nodes[&'a']
        .membership
        .check_admission(&key, cluster.now_ms);
    assert_eq!(admission, Err(AdmissionError::Departed { key }));
}

#[test]
fn a_paused_node_stops_no_node_when_it_resumes() {
    for pause_ms in [6_000, 45_000] {
        let mut cluster = Simulation::with("abc");
        let paused = cluster.nodes.remove(&'a').unwrap();
        cluster.run_with_working(pause_ms, "bc");
        cluster.nodes.insert('a', paused);
        cluster.run_with_working(20_000, "abc");
        assert_eq!(cluster.owners_seen_by('b'), "abc");
    }
}

#[test]
fn a_node_on_a_copy_of_the_database_never_links_to_the_original_cluster() {
    let mut cluster = Simulation::default();
    for name in "ab".chars() {
        cluster.start(name, 0);
    }
    cluster.run(5_000);
    cluster.databases[1] = cluster.databases[0].clone();
    cluster.start('c', 1);

    for _ in 0..150 {
        cluster.run(STEP_MS);
        assert_eq!(cluster.node('c').membership.peers().count(), 0);
        assert_eq!(cluster.node('a').membership.peers().count(), 1);
    }
    assert_eq!(cluster.owners_seen_by('c'), "c");
}

#[test]
fn linked_nodes_part_while_they_write_to_different_primaries() {
    let mut cluster = Simulation::with("abc");
    cluster.databases[1] = cluster.databases[0].clone();
    cluster.connect("bc", Some(1));
    cluster.run(20_000);
    assert_eq!(cluster.owners_seen_by('a'), "a");
    assert_eq!(cluster.owners_seen_by('b'), "bc");

    cluster.connect("a", Some(1));
    cluster.run(8_000);
    assert_eq!(cluster.owners_seen_by('b'), "abc");
}

#[test]
fn a_failover_that_loses_renewals_or_whole_rows_changes_nothing() {
    for loses_rows in [false, true] {
        let mut cluster = Simulation::with("abc");
        if !loses_rows {
            cluster.databases[1] = cluster.databases[0].clone();
        }
        cluster.run(30_000);
        cluster.connect("abc", None);

        for name in ["c", "a", "b", ""] {
            cluster.connect(name, Some(1));
            for _ in 0..20 {
                cluster.run_with_working(STEP_MS, "abc");
                assert_eq!(cluster.owners_seen_by('c'), "abc");
            }
        }
    }
}

#[test]
fn searches_for_unknown_processes_are_bounded() {
    let mut cluster = Simulation::with("a");
    let membership = &mut cluster.node('a').membership;
    let mut searches = 0;
    for incarnation in (1..100).chain(1..100) {
        let key = NodeKey {
            name: "stranger".into(),
            incarnation,
        };
        searches += usize::from(membership.begin_lookup(&key, 6_000));
    }
    assert_eq!(searches, 16);
}
