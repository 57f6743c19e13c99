//! Counts the queries (Q) and replies (R) of a datagram flow until it is assured, because a resolver sends several
//! queries from one socket. The count is a combination of three flags of [`FlowState`].

use super::FlowState;

const REPLIED: u8 = FlowState::REPLIED.0;
const CONFIRMED: u8 = FlowState::CONFIRMED.0;
const REPLY_DUE: u8 = FlowState::REPLY_DUE.0;

/// The first query has created the flow at XDP, and is on its way to TC.
const UNSENT: u8 = CONFIRMED;
/// The flow has seen Q.
const ONE_DUE: u8 = 0;
/// The flow has seen QQ.
const TWO_DUE: u8 = REPLY_DUE;
/// The flow has seen three or more queries, and no reply.
const MANY_DUE: u8 = REPLY_DUE | CONFIRMED;
/// The flow has seen QQR.
const SECOND_DUE: u8 = REPLIED | REPLY_DUE;
/// The flow has seen QR or QQRR.
const FINISHED: u8 = REPLIED;
/// The flow has had a reply to [`MANY_DUE`], or more replies than queries. Only time tells when it is over.
const UNCOUNTED: u8 = REPLIED | REPLY_DUE | CONFIRMED;
/// The client has sent again after a reply.
const ASSURED: u8 = REPLIED | CONFIRMED;

/// Each count with its successor for each [`Step`].
#[rustfmt::skip]
const SUCCESSORS: [(u8, [u8; 4]); 8] = [
    //            Query     Reply       UndoQuery   UndoReply
    (UNSENT,     [ONE_DUE,  UNCOUNTED,  UNSENT,     UNSENT]),
    (ONE_DUE,    [TWO_DUE,  FINISHED,   UNSENT,     ONE_DUE]),
    (TWO_DUE,    [MANY_DUE, SECOND_DUE, ONE_DUE,    TWO_DUE]),
    (MANY_DUE,   [MANY_DUE, UNCOUNTED,  MANY_DUE,   MANY_DUE]),
    (SECOND_DUE, [ASSURED,  FINISHED,   SECOND_DUE, TWO_DUE]),
    (FINISHED,   [ASSURED,  UNCOUNTED,  FINISHED,   SECOND_DUE]),
    (UNCOUNTED,  [ASSURED,  UNCOUNTED,  UNCOUNTED,  UNCOUNTED]),
    (ASSURED,    [ASSURED,  ASSURED,    ASSURED,    ASSURED]),
];

/// An event that changes the count. An undo selects a count from which the same packet leads to the present one again.
#[derive(Clone, Copy)]
pub(super) enum Step {
    Query,
    Reply,
    UndoQuery,
    UndoReply,
}

/// The columns of [`SUCCESSORS`] as words, so that a lookup is a shift. The verifier would explore each branch.
const PACKED_SUCCESSORS: [u64; 4] = {
    let (mut words, mut cell) = ([0; 4], 0);
    while cell < SUCCESSORS.len() * words.len() {
        let ((count, successors), step) = (SUCCESSORS[cell / 4], cell % 4);
        words[step] |= (successors[step] as u64) << locate_successor(count);
        cell += 1;
    }
    words
};

/// Returns the position in a word of [`PACKED_SUCCESSORS`] for the count in `flags`.
#[inline(always)]
const fn locate_successor(flags: u8) -> u8 {
    (flags & REPLIED | flags >> CONFIRMED.trailing_zeros() << 1) * 8
}

/// Returns `state` with the count that follows that of `before` after `step`, or unchanged unless `is_datagram`.
#[inline(always)]
pub(super) const fn count_step(
    state: FlowState,
    before: FlowState,
    step: Step,
    is_datagram: bool,
) -> FlowState {
    let successor = (PACKED_SUCCESSORS[step as usize] >> locate_successor(before.0)) as u8;
    let mask = is_datagram as u8 * (REPLIED | CONFIRMED | REPLY_DUE);
    FlowState(state.0 & !mask | successor & mask)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flow_is_finished_only_when_each_query_has_had_one_reply_also_if_two_hooks_see_each_packet()
    {
        let first = FlowState::of_first_packet(0);
        assert_eq!(
            first.before_repeated_datagram(false).after_client_packet(0),
            first
        );
        for len in 0..8 {
            for packets in 0..1_u32 << len {
                let replies = (0..len).map(|position| packets >> position & 1 != 0);
                let state = replies.clone().fold(first, |state, is_reply| {
                    let count = |state: FlowState| match is_reply {
                        true => state.after_backend_packet(0),
                        false => state.after_client_packet(0),
                    };
                    assert_eq!(
                        count(count(state).before_repeated_datagram(is_reply)),
                        count(state)
                    );
                    count(state)
                });
                let trace =
                    String::from_iter(replies.map(|is_reply| if is_reply { 'R' } else { 'Q' }));
                let is_finished = matches!(trace.as_str(), "R" | "QRR");
                assert_eq!(state.is_finished_exchange(), is_finished, "Q{trace}");
                assert_eq!(state.is_assured(false), trace.contains("RQ"), "Q{trace}");
            }
        }
    }
}
