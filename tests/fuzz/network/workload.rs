//! The HTTP/2 frames that a task sends to its Workload API socket.

use waxseal_workload::{AuthorityFilter, HeaderError};

use crate::Target;

pub(crate) fn targets() -> Vec<Target> {
    vec![Target {
        name: "workload-frames",
        words: &[
            ":authority",
            "\x41\x7f",
            "\0\0\0\x09\x04\0\0\0\x01",
            "\x01\x2c",
            "%2F",
        ],
        // Huffman decoding expands the input by up to 8/5, and the check keeps three outputs.
        room: (16 << 10, 24),
        seeds,
        check,
    }]
}

fn seeds() -> Vec<Vec<u8>> {
    let frame = |kind: u8, flags: u8, payload: &[u8]| {
        [
            &[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 1],
            payload,
        ]
        .concat()
    };
    let python = b"\x83\x86\x40\x0a:authority\x0erun%2Fapi.sock\x40\x02te\x08trailers";
    let huffman = b"\x3f\xe1\x1f\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff\xbe";
    let padded_with_priority = [b"\x02\0\0\0\0\x10", &huffman[..8], b"\0\0"].concat();
    vec![
        [frame(4, 0, b""), frame(1, 4, python), frame(0, 1, &[0; 5])].concat(),
        frame(1, 5, huffman),
        frame(
            1,
            4,
            b"\x10\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f\x09/api.sock",
        ),
        [
            frame(1, 0x28, &padded_with_priority),
            frame(9, 4, &huffman[8..]),
        ]
        .concat(),
    ]
}

/// Returns the number of frames and the output, for input that arrives in pieces of this size.
fn filter(input: &[u8], piece: usize) -> Result<(usize, Vec<u8>), HeaderError> {
    let (mut filter, mut frames, mut output) = (AuthorityFilter::default(), 0, Vec::new());
    for piece in input.chunks(piece) {
        frames += filter.push(piece, &mut output)?;
    }
    Ok((frames, output))
}

fn check(input: &[u8]) -> String {
    let whole = filter(input, usize::MAX);
    assert!(whole == filter(input, 1), "split reads change the result");
    let (frames, output) = match whole {
        Ok(filtered) => filtered,
        Err(error) => return error.to_string(),
    };
    assert!(output.len() <= 2 * input.len(), "the output is too large");
    match filter(&output, usize::MAX) {
        Ok((_, again)) => assert!(again == output, "filtering twice changes the output"),
        // Expanded headers can exceed the limit. The HTTP/2 server rejects them too.
        Err(error) => assert_eq!(error, HeaderError::TooLarge),
    }
    // Numbers are stripped from outcomes, so the count is written as marks.
    let marks = "|".repeat(frames.min(8));
    format!("{marks} {:?}", output.len().cmp(&input.len()))
}
