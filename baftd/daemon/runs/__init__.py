"""The daemon's side of `baftd run`: answering its questions, relaying rosters and sharing out the devices."""
