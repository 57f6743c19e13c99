//! The DHCP client's state machine (RFC 2131 section 4.4) for one attempt to acquire or extend a
//! lease. It takes replies and the current time, and does no I/O.
//!
//! It differs from the RFC where that would cost a Service its address:
//!
//! - Only the server that granted a lease can refuse it. A second server refuses every lease that
//!   it does not know.
//! - After a refusal or an unanswered broadcast, the client asks for the same address as a new
//!   client, and gives it up only if that is refused too. A server may just have lost its records.

use std::{
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use lb_model::GrantedLease;

use super::{
    error::DhcpError,
    lease::LeaseTimers,
    message::{ACK, DISCOVER, NAK, OFFER, REQUEST, Reply, Request},
};

/// The time to wait after the first transmission. It doubles with each retransmission, and is
/// randomized by up to a second (section 4.1). A server may probe an address for 3 s before it
/// offers it.
const INITIAL_TIMEOUT: Duration = Duration::from_secs(4);

/// The purpose of an exchange of messages with the DHCP servers.
#[derive(Clone, Copy, Debug)]
pub enum LeaseGoal {
    /// Acquire a lease, if possible for this address.
    Acquire(Option<Ipv4Addr>),
    /// Extend a lease.
    Extend {
        /// The lease to extend.
        lease: GrantedLease,
        /// The lease's current deadlines.
        timers: LeaseTimers,
        /// Whether this node answers ARP for the address. If not, it cannot receive the unicast
        /// answer to a renewal, and confirms the lease as a rebooted client does.
        is_announced_here: bool,
    },
}

/// The result of an exchange that has acquired or extended a lease.
#[derive(Clone, Copy, Debug)]
pub struct LeaseGrant {
    /// The new or extended lease.
    pub lease: GrantedLease,
    /// The lease's deadlines.
    pub timers: LeaseTimers,
    /// A different address that the server offered while the client was extending its lease, for
    /// example because a reservation was added. The client ignored the offer and kept its current
    /// address.
    pub ignored_offer: Option<Ipv4Addr>,
}

/// A new or extended lease, or the reason why there is none.
pub type ExchangeOutcome = Result<LeaseGrant, DhcpError>;

/// The I/O that the DHCP state machine asks its caller to do next, or its final result.
pub(super) enum Action<'a> {
    /// Send a message to this server, or to all if it is `None`.
    Send(Request<'a>, Option<Ipv4Addr>),
    /// Receive DHCP replies until this time, and pass them to the state machine.
    Receive(Instant),
    Finish(ExchangeOutcome),
}

/// The states of RFC 2131 in which a client waits for a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Selecting,
    /// The client is requesting an offered address (the first field) from a server (the second).
    Requesting(Ipv4Addr, Ipv4Addr),
    Renewing(GrantedLease),
    Rebinding(GrantedLease),
    Rebooting(GrantedLease),
}

/// One attempt to acquire or extend a lease.
pub(super) struct Exchange<'a, F> {
    /// The client's identity and the current transaction ID, which all messages share.
    request_template: Request<'a>,
    goal: LeaseGoal,
    is_address_acceptable: F,
    state: State,
    /// The time at which the current state was entered. If a lease is granted in this state, its lease
    /// time starts at this instant.
    state_entered_at: Instant,
    transmission_count: u32,
    timeout_at: Instant,
    /// The `Requesting` state for an offer of an address other than the preferred one. It is entered at
    /// the next timeout, unless the preferred address is offered first.
    requesting_state_for_fallback_offer: Option<State>,
    ignored_offer: Option<Ipv4Addr>,
    /// The error to report if no more replies arrive.
    error_on_timeout: DhcpError,
    outcome: Option<ExchangeOutcome>,
}

impl<'a, F: Fn(Ipv4Addr) -> bool> Exchange<'a, F> {
    pub(super) fn new(
        template: Request<'a>,
        goal: LeaseGoal,
        is_acceptable: F,
        now: Instant,
    ) -> Self {
        let state = match goal {
            LeaseGoal::Acquire(_) => State::Selecting,
            LeaseGoal::Extend {
                lease,
                is_announced_here: false,
                ..
            } => State::Rebooting(lease),
            LeaseGoal::Extend { lease, timers, .. } if now < timers.rebind_at => {
                State::Renewing(lease)
            }
            LeaseGoal::Extend { lease, .. } => State::Rebinding(lease),
        };
        Self {
            request_template: template,
            goal,
            is_address_acceptable: is_acceptable,
            state,
            state_entered_at: now,
            transmission_count: 0,
            timeout_at: now,
            requesting_state_for_fallback_offer: None,
            ignored_offer: None,
            error_on_timeout: DhcpError::Timeout,
            outcome: None,
        }
    }

    /// Runs the timers, and returns the next action. `jitter` is a random number.
    pub(super) fn next_action(&mut self, now: Instant, jitter: u32) -> Action<'a> {
        if let Some(outcome) = self.outcome.take() {
            return Action::Finish(outcome);
        }
        let give_up_at = match (self.goal, self.state) {
            (LeaseGoal::Acquire(_), _) => None,
            (LeaseGoal::Extend { timers, .. }, State::Renewing(_)) => Some(timers.rebind_at),
            (LeaseGoal::Extend { timers, .. }, _) => Some(timers.expires_at),
        };
        if give_up_at.is_some_and(|deadline| now >= deadline) {
            return self.give_up();
        }
        if now < self.timeout_at {
            return Action::Receive(
                give_up_at.map_or(self.timeout_at, |at| at.min(self.timeout_at)),
            );
        }
        match (
            self.requesting_state_for_fallback_offer.take(),
            self.state,
            self.transmission_count,
        ) {
            (Some(requesting), ..) => self.enter_state(requesting, now),
            (None, State::Rebinding(_) | State::Rebooting(_), 1) => {
                self.enter_state(State::Selecting, now);
            }
            (None, _, 2) => return self.give_up(),
            _ => {}
        }
        let jitter = Duration::from_millis((jitter % 2001).into());
        self.timeout_at = now + INITIAL_TIMEOUT * (1 << self.transmission_count) + jitter
            - Duration::from_secs(1);
        self.transmission_count += 1;
        self.build_send_action()
    }

    /// Handles a UDP payload that arrived from `sender`.
    pub(super) fn handle_reply(&mut self, payload: &[u8], sender: Ipv4Addr, now: Instant) {
        let reply =
            Reply::parse(payload).filter(|reply| reply.is_answer_to(&self.request_template));
        let Some(reply) = reply else { return };
        let server = reply.server.unwrap_or(sender);
        let (address, own_server) = match self.state {
            State::Selecting if reply.message_type == OFFER => {
                return self.handle_offer(reply.offered_address, server, now);
            }
            State::Selecting => return,
            State::Requesting(address, server) => (address, server),
            State::Renewing(lease) | State::Rebinding(lease) | State::Rebooting(lease) => {
                (lease.address, lease.server)
            }
        };
        let is_requesting = matches!(self.state, State::Requesting(..));
        match (reply.message_type, reply.lease_secs) {
            (NAK, _) if server == own_server && is_requesting => {
                self.outcome = Some(Err(DhcpError::Refused(address)));
            }
            (NAK, _) if server == own_server => {
                self.error_on_timeout = DhcpError::Refused(address);
                self.enter_state(State::Selecting, now);
            }
            (ACK, Some(lease_secs @ 1..))
                if reply.offered_address == address && (server == own_server || !is_requesting) =>
            {
                let stages = (reply.renew_after_secs, reply.rebind_after_secs);
                let timers =
                    LeaseTimers::for_granted_lease(self.state_entered_at, lease_secs, stages);
                let lease = GrantedLease {
                    address,
                    server,
                    lease_secs,
                    renew_after_secs: (timers.renew_at - self.state_entered_at).as_secs() as u32,
                };
                self.outcome = Some(Ok(LeaseGrant {
                    lease,
                    timers,
                    ignored_offer: self.ignored_offer,
                }));
            }
            _ => {}
        }
    }

    fn handle_offer(&mut self, offered: Ipv4Addr, server: Ipv4Addr, now: Instant) {
        match self.goal {
            // A server that pings an address before it offers it gets an answer from the Service,
            // and offers another one. It may still grant the old one.
            LeaseGoal::Extend { lease, .. }
                if offered == lease.address || server == lease.server =>
            {
                self.ignored_offer = (offered != lease.address).then_some(offered);
                self.enter_state(State::Requesting(lease.address, server), now);
            }
            LeaseGoal::Extend { .. } => {}
            LeaseGoal::Acquire(_) if !(self.is_address_acceptable)(offered) => {
                self.error_on_timeout = DhcpError::OfferOutsidePool(offered);
            }
            LeaseGoal::Acquire(preferred) => {
                self.error_on_timeout = DhcpError::Timeout;
                let requesting = State::Requesting(offered, server);
                match preferred.is_none_or(|preferred| preferred == offered) {
                    true => self.enter_state(requesting, now),
                    false => {
                        self.requesting_state_for_fallback_offer = self
                            .requesting_state_for_fallback_offer
                            .or(Some(requesting));
                    }
                }
            }
        }
    }

    fn enter_state(&mut self, state: State, now: Instant) {
        if state == State::Selecting {
            // Late replies to the previous transaction must not match the new one.
            self.request_template.transaction_id =
                self.request_template.transaction_id.wrapping_add(1);
        }
        (
            self.state,
            self.transmission_count,
            self.requesting_state_for_fallback_offer,
        ) = (state, 0, None);
        (self.state_entered_at, self.timeout_at) = (now, now);
    }

    fn give_up(&mut self) -> Action<'a> {
        Action::Finish(Err(std::mem::replace(
            &mut self.error_on_timeout,
            DhcpError::Timeout,
        )))
    }

    /// Builds the current state's message, with the fields of the table in section 4.3.6.
    fn build_send_action(&self) -> Action<'a> {
        let mut request = Request {
            message_type: REQUEST,
            ..self.request_template
        };
        let mut unicast_server = None;
        match self.state {
            State::Selecting => {
                request.message_type = DISCOVER;
                request.requested_address = match self.goal {
                    LeaseGoal::Acquire(preferred) => preferred,
                    LeaseGoal::Extend { lease, .. } => Some(lease.address),
                };
            }
            State::Requesting(address, server) => {
                (request.requested_address, request.server) = (Some(address), Some(server));
            }
            State::Renewing(lease) => {
                (request.client_address, unicast_server) =
                    (Some(lease.address), Some(lease.server));
            }
            State::Rebinding(lease) => request.client_address = Some(lease.address),
            State::Rebooting(lease) => request.requested_address = Some(lease.address),
        }
        Action::Send(request, unicast_server)
    }
}

#[cfg(test)]
mod tests;
