//! Parses the address ranges of a pool, written as a CIDR network or as `first-last`.

use std::net::IpAddr;

use ipnet::IpNet;
use lb_common::Family;
use lb_model::AddressRange;

use crate::rules::{self, ValidationError};

/// The networks that cannot contain VIPs, each with its description for error messages.
const RESERVED_NETWORKS: [(&str, &str); 9] = [
    ("0.0.0.0/32", "the unspecified address"),
    ("127.0.0.0/8", "loopback addresses"),
    ("224.0.0.0/4", "multicast addresses"),
    ("255.255.255.255/32", "the broadcast address"),
    ("::/128", "the unspecified address"),
    ("::1/128", "the loopback address"),
    ("::ffff:0:0/96", "IPv4-mapped IPv6 addresses"),
    ("fe80::/10", "link-local addresses"),
    ("ff00::/8", "multicast addresses"),
];

/// Validates an entry of a pool's `addresses`, and returns it without the spaces around it.
///
/// # Errors
///
/// Returns the cause and the remedy if `text` is neither a network nor a range of virtual IPs.
pub fn validate_range(text: &str) -> Result<String, String> {
    match parse_range(text) {
        Ok(_) => Ok(text.trim().to_owned()),
        Err(error) => Err(format!("{}; {}", error.message, error.remedy)),
    }
}

/// Returns the addresses of a network or range that [`validate_range`] accepts.
pub fn find_range(text: &str) -> Option<AddressRange> {
    parse_range(text).ok().map(|(range, _)| range)
}

/// Parses a CIDR network or a `first-last` range. If the text is a CIDR with host bits set, also
/// returns the network that it was truncated to.
pub(super) fn parse_range(text: &str) -> Result<(AddressRange, Option<IpNet>), ValidationError> {
    let text = text.trim();
    let (range, truncated) = match text.split_once('-') {
        Some((first, last)) => (
            parse_first_and_last_address(text, first.trim(), last.trim())?,
            None,
        ),
        None => parse_cidr(text)?,
    };
    for (reserved, description) in RESERVED_NETWORKS {
        let Ok(reserved) = reserved.parse::<IpNet>() else {
            continue;
        };
        let reserved = AddressRange {
            first: reserved.network(),
            last: reserved.broadcast(),
        };
        if range.overlaps(&reserved) {
            return Err(ValidationError::new(
                format!("`{text}` contains {description}, which cannot be virtual IPs"),
                "use unicast addresses of the network that the clients reach",
            ));
        }
    }
    Ok((range, truncated))
}

fn parse_first_and_last_address(
    text: &str,
    first: &str,
    last: &str,
) -> Result<AddressRange, ValidationError> {
    let address = |part: &str| {
        part.parse::<IpAddr>().map_err(|_| {
            ValidationError::new(
                format!("`{text}`: `{part}` is not an IP address"),
                "write a range as 192.168.56.11-192.168.56.13, or a network as 192.168.56.0/28",
            )
        })
    };
    let (first, last) = (address(first)?, address(last)?);
    if Family::of(first) != Family::of(last) {
        return Err(ValidationError::new(
            format!("`{text}` begins with an address of one family and ends with one of the other"),
            "write one range for each family",
        ));
    }
    if first > last {
        return Err(ValidationError::new(
            format!("`{text}` ends before it begins"),
            format!("write {last}-{first}"),
        ));
    }
    Ok(AddressRange { first, last })
}

fn parse_cidr(text: &str) -> Result<(AddressRange, Option<IpNet>), ValidationError> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        let message = format!("`{text}` is an address, not a network or a range");
        return Err(ValidationError::new(
            message,
            format!("write {}", IpNet::from(ip)),
        ));
    }
    let parsed: IpNet = text.parse().map_err(|_| {
        ValidationError::new(
            format!("`{text}` is neither a network nor a range of addresses"),
            "write 192.168.56.0/28 or 192.168.56.11-192.168.56.13",
        )
    })?;
    let network = rules::parse_cidr(text)?;
    let range = AddressRange {
        first: network.network(),
        last: network.broadcast(),
    };
    Ok((range, (parsed != network).then_some(network)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cases::parse_test_case_table;

    #[test]
    fn valid_ranges_are_parsed_and_invalid_ranges_get_a_specific_error() {
        let parse_to_string = |text: &str| match parse_range(text) {
            Ok((range, None)) => range.to_string(),
            Ok((range, Some(network))) => format!("{range} of {network}"),
            Err(error) => error.to_string(),
        };
        for [text, expected] in parse_test_case_table(
            "192.168.56.16/30 | 192.168.56.16-192.168.56.19
            192.168.56.18/30 | 192.168.56.16-192.168.56.19 of 192.168.56.16/30
            fd00:56::/127 | fd00:56::-fd00:56::1
            192.168.56.11 | `192.168.56.11` is an address, not a network or a range; write \
                192.168.56.11/32
            192.168.56.0/33 | `192.168.56.0/33` is neither a network nor a range of addresses; \
                write 192.168.56.0/28 or 192.168.56.11-192.168.56.13
            192.168.56.13-192.168.56.11 | `192.168.56.13-192.168.56.11` ends before it begins; \
                write 192.168.56.11-192.168.56.13
            192.168.56.11-fd00::1 | `192.168.56.11-fd00::1` begins with an address of one family and \
                ends with one of the other; write one range for each family
            192.168.56.11-13 | `192.168.56.11-13`: `13` is not an IP address; write a range as \
                192.168.56.11-192.168.56.13, or a network as 192.168.56.0/28",
        ) {
            assert_eq!(parse_to_string(text), expected);
        }
        let spaced = " 192.168.56.11 - 192.168.56.13 ";
        assert_eq!(parse_to_string(spaced), "192.168.56.11-192.168.56.13");
        let message_suffix = "which cannot be virtual IPs; \
                         use unicast addresses of the network that the clients reach";
        for (text, description) in [
            ("0.0.0.0/0", "the unspecified address"),
            ("126.0.0.0-128.0.0.0", "loopback addresses"),
            ("fe80::/64", "link-local addresses"),
            ("::/0", "the unspecified address"),
        ] {
            assert_eq!(
                parse_to_string(text),
                format!("`{text}` contains {description}, {message_suffix}")
            );
        }
    }
}
