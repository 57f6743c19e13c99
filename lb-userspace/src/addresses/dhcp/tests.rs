//! Checks when the leases that this node manages get an exchange, and when they end.

use super::*;

fn build_granted_record(record_version: u64) -> DhcpLease {
    DhcpLease {
        record_version,
        end_reason: None,
        written_at_unix_secs: unix_time_secs(),
        last_granted_lease: Some(GrantedLease {
            address: Ipv4Addr::new(10, 0, 0, 50),
            server: Ipv4Addr::new(10, 0, 0, 1),
            lease_secs: 600,
            renew_after_secs: 300,
        }),
    }
}

fn add_managed_lease<'a>(
    leases: &'a mut DhcpLeases,
    client: &str,
    record: DhcpLease,
) -> &'a mut LeaseRenewalState {
    let state = LeaseRenewalState::for_inherited_lease(&record);
    leases.records_by_client.insert(client.to_owned(), record);
    leases
        .leases_renewed_by_this_node
        .entry(client.to_owned())
        .or_insert(state)
}

#[test]
fn renewals_go_before_acquisitions_and_no_client_waits_because_of_its_name() {
    let (mut leases, start) = (DhcpLeases::default(), Instant::now());
    for (client, record, due_secs) in [
        ("a", DhcpLease::default(), 2),
        ("b", DhcpLease::default(), 1),
        ("c", build_granted_record(1), 4),
        ("d", build_granted_record(1), 3),
        ("not-due", build_granted_record(1), 6),
    ] {
        let due = start + Duration::from_secs(due_secs);
        add_managed_lease(&mut leases, client, record).next_exchange_at = Some(due);
    }
    let due_clients = leases.list_clients_due_for_exchange(start + Duration::from_secs(5));
    assert_eq!(due_clients, ["d", "c", "b", "a"]);
}

#[test]
fn a_lease_ends_at_its_expiry_without_an_exchange_unless_another_node_has_extended_it() {
    let mut leases = DhcpLeases::default();
    add_managed_lease(&mut leases, "valid", build_granted_record(1));
    for client in ["expired", "extended"] {
        let lease = add_managed_lease(&mut leases, client, build_granted_record(2));
        lease.timers.expires_at = Instant::now();
    }
    leases.adopt_record_if_newer("expired", &build_granted_record(1));
    leases.adopt_record_if_newer("extended", &build_granted_record(3));
    leases.end_expired_leases(Instant::now());
    let has_lease = ["valid", "expired", "extended"].map(|client| leases.has_granted_lease(client));
    assert_eq!(has_lease, [true, false, true]);
}

#[test]
fn a_failed_renewal_and_a_lost_lease_are_findings_until_the_next_grant() {
    let (mut leases, record) = (DhcpLeases::default(), build_granted_record(1));
    let grant = LeaseGrant {
        lease: record.last_granted_lease.unwrap(),
        timers: add_managed_lease(&mut leases, "web", record).timers,
        ignored_offer: None,
    };
    let config = DhcpClientConfig {
        interface: "eth0".to_owned(),
        pool: lb_model::Pool::default(),
        requested_ip: None,
    };
    let needed_clients = [("web".to_owned(), config)].into();
    let record_outcome = |leases: &mut DhcpLeases, outcome| {
        leases.record_exchange_result(("web".to_owned(), outcome));
        Vec::from_iter(
            leases
                .list_findings(&needed_clients)
                .map(|finding| finding.id()),
        )
    };
    assert_eq!(
        record_outcome(&mut leases, Err(DhcpError::Timeout)),
        [FindingId::LeaseNotRenewed]
    );
    assert_eq!(record_outcome(&mut leases, Ok(grant)), []);

    let lease = leases.leases_renewed_by_this_node.get_mut("web").unwrap();
    lease.timers.expires_at = Instant::now();
    assert_eq!(
        record_outcome(&mut leases, Err(DhcpError::Timeout)),
        [FindingId::LeaseLost]
    );
    assert_eq!(record_outcome(&mut leases, Ok(grant)), []);
}
