# Sourced without arguments by scripts that may be given a DIR for their files before their options: takes it from them.
dir=/var/tmp
[[ ${1:--} == -* ]] || { dir=$1; shift; }
