"""The records of a run that daemons, commands and Redis exchange: incidents, the account and the roster. No I/O."""
