use super::*;

#[test]
fn messages_are_decoded_as_they_were_encoded() {
    let image = ImageId {
        holder: Slot(7),
        nonce: u64::MAX - 3,
    };
    for lane in [Lane::Faults, Lane::Bulk] {
        let hello = Hello {
            takes_lz4: lane == Lane::Bulk,
            image,
            client: ClientId(99),
            lane,
        };
        assert_eq!(Hello::decode(&hello.encode()), Ok(hello));
    }
    for welcome in [Welcome::Come, Welcome::UnknownImage] {
        assert_eq!(Welcome::decode(&welcome.encode()), Ok(welcome));
    }
    for request in [
        Request::Pages {
            tag: 1,
            start: 0x7000,
            want: 0b101,
        },
        Request::Scan {
            tag: 2,
            start: 0x7000,
            pages: 1 << 30,
        },
        Request::Compare {
            tag: 1,
            start: 0x7000,
            have: 0b100,
        },
        Request::Release { tag: u32::MAX },
    ] {
        assert_eq!(Request::decode(&request.encode()), Ok(request));
    }
    for reply in [
        ReplyHeader::Compressed {
            tag: 1,
            start: 4096,
            present: u64::MAX,
            bytes: 262_143,
        },
        ReplyHeader::Pages {
            tag: 1,
            start: 0x7000,
            present: u64::MAX,
        },
        ReplyHeader::Scan {
            tag: 2,
            scanned_to: 0x9000,
            ranges: 3,
            last: true,
        },
        ReplyHeader::Scan {
            tag: 2,
            scanned_to: 0x9000,
            ranges: 1024,
            last: false,
        },
        ReplyHeader::Same {
            tag: 1,
            start: 0x7000,
            same: 0b100,
        },
        ReplyHeader::Released { tag: 3 },
    ] {
        assert_eq!(ReplyHeader::decode(&reply.encode()), Ok(reply));
        assert!(reply.payload_bytes() <= MAX_PAYLOAD_BYTES);
    }
}

#[test]
fn malformed_messages_are_refused() {
    let mut hello = [0; HELLO_BYTES];
    assert!(Hello::decode(&hello).is_err());
    hello[..4].copy_from_slice(&MAGIC);
    assert_eq!(Hello::decode(&hello), Err(Malformed("a client speaks another version")));
    assert!(Request::decode(&header(1, 0, 0x7000, 0)).is_err());
    assert!(Request::decode(&header(1, 0, 0x7001, 1)).is_err());
    assert!(Request::decode(&header(2, 0, 0x7000, u64::MAX)).is_err());
    assert!(Request::decode(&header(1, 0, u64::MAX - 4095, 1)).is_err());
    assert!(Request::decode(&header(4, 0, u64::MAX - 4095, 1)).is_err());
    assert!(Request::decode(&header(9, 0, 0, 0)).is_err());
    assert!(ReplyHeader::decode(&header(2, 0, 0, 1025)).is_err());
    assert!(Welcome::decode(&[0; WELCOME_BYTES]).is_err());
}
