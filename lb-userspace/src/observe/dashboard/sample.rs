//! What the agent says of everything.

use std::{mem, time::Instant};

use crate::control::{Backend, Reply, Request, Service, Status, VerdictCount};

/// Said of an answer to another question.
pub(crate) const STRANGE: &str = "the agent's answer is not understood; is it of this version?";

/// An answer, and when it came.
pub(crate) struct Timed<T> {
    /// When.
    pub(crate) at: Instant,
    /// The answer.
    pub(crate) is: T,
}

/// What the agent said of everything, one answer right after the other.
pub(crate) struct Sample {
    /// How it is, but for the verdicts.
    pub(crate) status: Timed<Box<Status>>,
    /// Packets by hook and verdict.
    pub(crate) verdicts: Timed<Vec<VerdictCount>>,
    /// The services.
    pub(crate) services: Timed<Vec<Service>>,
    /// The backends.
    pub(crate) backends: Timed<Vec<Backend>>,
}

impl<T> Timed<T> {
    /// An answer that has just come.
    pub(crate) fn now(is: T) -> Self {
        let at = Instant::now();
        Self { at, is }
    }
}

impl Sample {
    /// What to ask for it, one right after the other.
    pub(crate) const REQUESTS: [Request; 3] =
        [Request::Status, Request::Services, Request::Backends];

    /// Takes the answers to these.
    ///
    /// # Errors
    /// Where one is none.
    pub(crate) fn read(replies: [Timed<Reply>; 3]) -> Result<Self, String> {
        let [status, services, backends] = replies;
        match (status.is, services.is, backends.is) {
            (Reply::Status(mut it), Reply::Services(all), Reply::Backends(every)) => Ok(Self {
                verdicts: Timed {
                    at: status.at,
                    is: mem::take(&mut it.verdicts),
                },
                status: Timed {
                    at: status.at,
                    is: it,
                },
                services: Timed {
                    at: services.at,
                    is: all,
                },
                backends: Timed {
                    at: backends.at,
                    is: every,
                },
            }),
            (Reply::Failed(why), ..) | (_, Reply::Failed(why), _) | (.., Reply::Failed(why)) => {
                Err(why)
            }
            _ => Err(STRANGE.to_owned()),
        }
    }
}
