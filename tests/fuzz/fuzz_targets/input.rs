//! Any bytes as a settings file, and each line as a typed value: a value or a message, never a panic. A rewrite keeps
//! the lines that it does not change.
#![no_main]

use libfuzzer_sys::fuzz_target;
use shards::input::{self, Address, Field, Host, Line, Password, TextFile};
use shards::output::one_line;

fuzz_target!(|bytes: &[u8]| {
    let Ok(file) = TextFile::from_bytes("fuzz", bytes.into()) else { return };
    let _ = (file.json(), file.pem(), file.hex_word(), file.hex_keys::<4>());
    let _ = file.restored("a", &[("b", Field::Text), ("c", Field::Number), ("d", Field::Hex(4))]);
    let _ = file.settings(Line::shell_content, |name, _| Err(name.into()));
    assert!(Password::of(&file).is_none_or(|password| (1..=4).contains(&password.readings().len())));
    let texts = |file: &TextFile| file.lines().iter().map(|line| line.text.clone()).collect::<Vec<_>>();
    assert_eq!(texts(&file.with_line("new")), [texts(&file), vec!["new".into()]].concat());
    assert_eq!(file.with_changes(|_| Some(String::new())).entries().count(), 0);
    for Line { text, .. } in file.lines() {
        let _ = (input::size_in(text, 1 << 20), input::seconds_f64(text), input::boolean(text));
        let _ = (input::duration_in(text, input::HOUR, 0..=u64::MAX), input::per_second(text));
        assert!(!one_line(text).contains(char::is_control));
        // Names are not resolved here: that would ask DNS.
        if let Ok(Address { host: Host::Ip(ip), port }) = Address::parse(text) {
            let addr = std::net::SocketAddr::new(ip, port.unwrap_or(1));
            assert_eq!(input::address(&addr.to_string(), 0), Ok(addr));
        }
    }
});
