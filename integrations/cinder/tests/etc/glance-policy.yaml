# Without Keystone, requests have no roles.
add_image: "@"
get_image: "@"
get_images: "@"
modify_image: "@"
delete_image: "@"
upload_image: "@"
download_image: "@"
publicize_image: "@"
