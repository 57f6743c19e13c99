//! The body of a response, which may stay compressed while it waits for a slow client.

use std::{
    io::{self, Cursor, Read},
    mem,
    pin::Pin,
    task::{Context, Poll},
};

use flate2::bufread::GzDecoder;
use hyper::body::{Body, Bytes, Frame, SizeHint};

/// The number of bytes that are decompressed at a time.
const CHUNK_LEN: u64 = 64 << 10;

/// The body of a response of [`super::serve_http`].
pub struct ResponseBody {
    unsent_len: u64,
    content: Content,
}

enum Content {
    Verbatim(Bytes),
    Compressed(Box<GzDecoder<Cursor<Vec<u8>>>>),
}

impl ResponseBody {
    /// Creates a body that sends the `len` bytes which `gzip` holds.
    pub(crate) fn from_gzip(gzip: Vec<u8>, len: u64) -> Self {
        Self {
            unsent_len: len,
            content: Content::Compressed(Box::new(GzDecoder::new(Cursor::new(gzip)))),
        }
    }

    /// Returns the memory that the body holds until it is sent.
    pub(super) fn count_held_bytes(&self) -> usize {
        match &self.content {
            Content::Verbatim(bytes) => bytes.len(),
            Content::Compressed(decoder) => decoder.get_ref().get_ref().len(),
        }
    }
}

impl From<Vec<u8>> for ResponseBody {
    fn from(bytes: Vec<u8>) -> Self {
        Self {
            unsent_len: bytes.len() as u64,
            content: Content::Verbatim(bytes.into()),
        }
    }
}

impl From<String> for ResponseBody {
    fn from(text: String) -> Self {
        text.into_bytes().into()
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let chunk = match &mut self.content {
            Content::Verbatim(bytes) => mem::take(bytes),
            Content::Compressed(decoder) => {
                let mut chunk = Vec::with_capacity(CHUNK_LEN as usize);
                decoder.take(CHUNK_LEN).read_to_end(&mut chunk)?;
                chunk.into()
            }
        };
        self.unsent_len = self.unsent_len.saturating_sub(chunk.len() as u64);
        Poll::Ready((!chunk.is_empty()).then(|| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.unsent_len == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.unsent_len)
    }
}
