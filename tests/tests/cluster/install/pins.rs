//! Asks a node's containerd about pinned images in the way of the kubelet, by CRI.

use naru_lab::KubeCluster;

/// Calls `ListImages` with an empty gRPC message, and prints the reply's bytes as numbers.
const LIST_IMAGES: &str = "head -c 5 /dev/zero \
    | curl -sS --noproxy '*' --http2-prior-knowledge --unix-socket /run/containerd/containerd.sock \
        -H 'Content-Type: application/grpc' -H 'TE: trailers' --data-binary @- \
        http://localhost/runtime.v1.ImageService/ListImages \
    | od -An -v -tu1";
const GRPC_HEADER_LEN: usize = 5;
/// The numbers of the fields `images` of the reply, and `repo_tags` and `pinned` of an image.
const IMAGES: usize = 1;
const REPO_TAGS: usize = 2;
const PINNED: usize = 8;

/// Returns whether the kubelet sees a pin on the only image of Naru that `node` has.
pub(super) fn is_pinned_for_kubelet(kube: &KubeCluster, node: &str) -> bool {
    find_pin(&kube.run_as_node(node, LIST_IMAGES).unwrap())
}

fn find_pin(listing: &str) -> bool {
    let numbers = listing.split_whitespace().skip(GRPC_HEADER_LEN);
    let reply: Vec<u8> = numbers.map(|number| number.parse().unwrap()).collect();
    let images = read_field(&reply, IMAGES);
    let own = images.iter().find(|image| {
        let tags = read_field(image, REPO_TAGS);
        tags.iter().any(|tag| tag.starts_with(b"naru.invalid/"))
    });
    // Protobuf leaves out a field that is false.
    !read_field(own.expect("the kubelet sees no image of Naru"), PINNED).is_empty()
}

/// Returns each occurrence of the field `number` in a protobuf message. That of an integer is empty.
fn read_field(mut message: &[u8], number: usize) -> Vec<&[u8]> {
    const LENGTH_DELIMITED: usize = 2;
    let mut values = Vec::new();
    while !message.is_empty() {
        let (key, value) = (read_varint(&mut message), read_varint(&mut message));
        let length = if key & 7 == LENGTH_DELIMITED {
            value
        } else {
            0
        };
        let bytes = message.split_off(..length).unwrap();
        values.extend((key >> 3 == number).then_some(bytes));
    }
    values
}

fn read_varint(bytes: &mut &[u8]) -> usize {
    let byte = usize::from(*bytes.split_off_first().unwrap());
    match byte.checked_sub(128) {
        Some(low_bits) => low_bits | read_varint(bytes) << 7,
        None => byte,
    }
}
