//! A protobuf codec with small buffers.
//!
//! Each open call has its own buffer, and every connected node keeps two mostly idle streams open.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::ProstCodec;

/// Initial buffer size, enough for a heartbeat and its response. Buffers grow as needed.
const BUFFER_BYTES: usize = 128;
/// Size at which a buffer is flushed, matching tonic's default.
const YIELD_BYTES: usize = 32 * 1024;

/// Encodes `E` and decodes `D`.
#[derive(Debug)]
pub(crate) struct SmallBufferCodec<E, D>(PhantomData<(E, D)>);

impl<E, D> Default for SmallBufferCodec<E, D> {
    fn default() -> Self {
        SmallBufferCodec(PhantomData)
    }
}

impl<E, D> Codec for SmallBufferCodec<E, D>
where
    E: Message + Send + 'static,
    D: Message + Default + Send + 'static,
{
    type Encode = E;
    type Decode = D;
    type Encoder = <ProstCodec<E, D> as Codec>::Encoder;
    type Decoder = <ProstCodec<E, D> as Codec>::Decoder;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<E, D>::raw_encoder(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<E, D>::raw_decoder(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }
}
